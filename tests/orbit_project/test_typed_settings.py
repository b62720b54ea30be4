"""Settings as people type and save them: what is understood, what the errors advise, and what they never show."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from orbit_project.config.configuration import BY_NAME, VARIABLES, Configuration, ConfigurationError, load

PLAIN = {variable.name: variable.default for variable in VARIABLES if variable.default is not None} | {
    "ORBIT_DATABASE_URL": "mysql://orbit:pw@db.example:3306/orbit?ssl_ca=/etc/ca.pem",
    "ORBIT_SECRET_KEY": "s" * 32,
    "ORBIT_ALLOWED_HOSTS": "a.example,b.example",
    "ORBIT_TRUSTED_PROXIES": "10.0.0.0/8,::1",
    "ORBIT_WS_ORIGINS": "https://a.example,https://b.example",
    "ORBIT_LOGIN_KEYS": f"shop={'k' * 32},blog={'b' * 43}=",
    "ORBIT_NODE_ID": "node 1",
    "ORBIT_NODE_ADDR": "127.0.0.1:9000",
    "ORBIT_UPSTREAM_URL": "https://upstream.example/v1",
    "ORBIT_UPSTREAM_TOKEN": "token",
    "ORBIT_NOTIFY_URL": "https://hooks.example/orbit",
    "ORBIT_WEBHOOK_NETWORKS": "10.1.0.0/16",
    "ORBIT_OUTBOXES": "shop/live=mysql://shop:pw@db/shop,shop/test=sqlite:////srv/shop.sqlite3",
    "ORBIT_LOG_FORMAT": "console",
    "ORBIT_METRICS_TOKEN": "m" * 16,
}
FREE_TEXT = ("ORBIT_SECRET_KEY", "ORBIT_UPSTREAM_TOKEN", "ORBIT_METRICS_TOKEN", "ORBIT_NODE_ID")


def with_value(name: str, text: str) -> Configuration:
    return load(PLAIN | {name: text})


def error_of(name: str, text: str) -> str:
    with pytest.raises(ConfigurationError) as refused:
        with_value(name, text)
    return str(refused.value)


@pytest.mark.parametrize("form", ["{}\r", "{}\n", "{}\r\n", " {} ", "\t{}\t", "\ufeff{}", "{}\u00a0", "{}\u200b"])
def test_invisible_characters_around_any_value_are_ignored(form):
    assert load({name: form.format(text) for name, text in PLAIN.items()}) == load(PLAIN)


@pytest.mark.parametrize("form", ['"{}"', "'{}'", '"{}"\r'])
def test_quotes_around_a_value_are_ignored(form):
    quoted = {name: form.format(text) for name, text in PLAIN.items() if name not in FREE_TEXT}

    assert load(PLAIN | quoted) == load(PLAIN)


@pytest.mark.parametrize("form", ["“{}”", "\u2018{}\u2019"])
def test_curly_quotes_around_a_value_are_named(form):
    for name in PLAIN.keys() - FREE_TEXT:
        assert "Remove the curly quotes" in error_of(name, form.format(PLAIN[name]))


@pytest.mark.parametrize("name", FREE_TEXT)
def test_quotes_are_part_of_a_secret_or_node_id(name):
    quoted = f'"{PLAIN[name]}"'

    assert getattr(with_value(name, quoted), BY_NAME[name].attribute) == quoted


def test_a_blank_at_the_end_of_a_sqlite_path_is_part_of_the_file_name():
    assert with_value("ORBIT_DATABASE_URL", "sqlite:///orbit.db ").database_url.name == "orbit.db "
    assert with_value("ORBIT_DATABASE_URL", "sqlite:///orbit.db\r").database_url.name == "orbit.db"


@pytest.mark.parametrize("name", ["\ufeffORBIT_LEASE_MS", "ORBIT_LEASE_MS ", "\tORBIT_LEASE_MS"])
def test_invisible_characters_around_a_name_are_ignored(name):
    assert load({"ORBIT_DEBUG": "1", name: "20000"}).lease_ms == 20_000
    assert load({"ORBIT_DEBUG": "1", "ORBIT_LEASE_MS": "25000", name: "20000"}).lease_ms == 25_000


@pytest.mark.parametrize("empty", ["", " ", "\r"])
def test_an_empty_value_means_the_default(empty):
    assert load(dict.fromkeys(BY_NAME, empty) | {"ORBIT_DEBUG": "1"}) == load({"ORBIT_DEBUG": "1"})


@pytest.mark.parametrize(
    ("name", "typed", "plain"),
    [
        *(("ORBIT_DEBUG", word, "1") for word in ("true", "True", "YES", "on")),
        *(("ORBIT_DEBUG", word, "0") for word in ("false", "False", "no", "OFF")),
        ("ORBIT_LOG_LEVEL", "debug", "DEBUG"),
        ("ORBIT_LOG_LEVEL", "Warn", "WARNING"),
        ("ORBIT_LOG_FORMAT", "JSON", "json"),
        ("ORBIT_CLAIM_PACING", "Literal", "literal"),
        ("ORBIT_ALLOWED_HOSTS", "a,,b,", "a,b"),
        ("ORBIT_ALLOWED_HOSTS", "a b\nc", "a,b,c"),
        ("ORBIT_ALLOWED_HOSTS", '"a", "b"', "a,b"),
        ("ORBIT_ALLOWED_HOSTS", "a,FD00:10:244::5", "a,[fd00:10:244::5]"),
        ("ORBIT_TRUSTED_PROXIES", "10.0.0.0/8, ::1,", "10.0.0.0/8,::1"),
        ("ORBIT_WS_ORIGINS", "HTTPS://Ops.example/ http://b", "https://ops.example,http://b"),
        ("ORBIT_DATABASE_URL", "mariadb://orbit:pw@127.0.0.1:22306/orbit", "mysql://orbit:pw@127.0.0.1:22306/orbit"),
        ("ORBIT_DATABASE_URL", "MariaDB://u@h/x", "mysql://u@h/x"),
        ("ORBIT_DATABASE_URL", "SQLite:///Orbit.db", "sqlite:///Orbit.db"),
        ("ORBIT_DATABASE_URL", "mysql://u@h/x?SSL-CA=/Ca.pem&", "mysql://u@h/x?ssl_ca=/Ca.pem"),
        ("ORBIT_DATABASE_URL", "mysql://u@h/x?ssl-mode=verify-ca", "mysql://u@h/x?ssl_mode=VERIFY_CA"),
        ("ORBIT_OUTBOXES", "a/b = mariadb://u@h/x,\n", "a/b=mysql://u@h/x"),
        ("ORBIT_OUTBOXES", '"a/b=mysql://u@h/x","c/d=mysql://u@h/y"', "a/b=mysql://u@h/x,c/d=mysql://u@h/y"),
    ],
)
def test_other_spellings_mean_the_same(name, typed, plain):
    assert with_value(name, typed) == with_value(name, plain)


@pytest.mark.parametrize(
    ("name", "text", "advice"),
    [
        ("ORBIT_DATABASE_URL", "mysql://127.0.0.1:22306/orbit?user=o&password=SECRET", "before the host"),
        ("ORBIT_DATABASE_URL", "mysql://o:x@h/orbit?password=SECRET@SECRET", "before the host"),
        ("ORBIT_DATABASE_URL", "mysql://h:3306/orbit;user=o;password=SECRET@SECRET", "before the host"),
        ("ORBIT_DATABASE_URL", "mysql://orbit:p#SECRET@127.0.0.1:22306/orbit", "percent-encode"),
        *(("ORBIT_DATABASE_URL", f"mysql://o:SECRET{sign}SECRET@h/x", "percent-encode") for sign in "#/?[]\uff03"),
        ("ORBIT_DATABASE_URL", "mysql://o:SECRET/x", "user is missing"),
        ("ORBIT_DATABASE_URL", "mysql://o@h:SECRET/x", "port must be a number"),
        ("ORBIT_DATABASE_URL", "mysql://o:SECRET@h", "database name"),
        ("ORBIT_DATABASE_URL", "mysql://o:SECRET@/x", "host is missing"),
        ("ORBIT_DATABASE_URL", "mysql://o:SECRET@h/x # live", "Remove the comment"),
        ("ORBIT_DATABASE_URL", "mysql://o@h/x?token=SECRET", "only options are"),
        ("ORBIT_DATABASE_URL", "mysql://o@h/x?ssl_mode=on", "ssl_mode must be one of"),
        ("ORBIT_DATABASE_URL", "mysql://o@h/x?ssl_mode=REQUIRED", "Use ssl_ca"),
        ("ORBIT_DATABASE_URL", "mysql://o@h/x?ssl_mode=DISABLED&ssl_ca=/ca", "cannot be combined"),
        ("ORBIT_DATABASE_URL", "Server=h;Uid=o;Pwd=SECRET", "must start with"),
        ("ORBIT_DATABASE_URL", "sqlite://orbit.db", "three slashes"),
        ("ORBIT_OUTBOXES", "a/b=mysql://o:SECRET#@h/x", "percent-encode"),
        ("ORBIT_OUTBOXES", "a/b=mysql://o:SECRET,SECRET@h/x", "%2C"),
        ("ORBIT_NOTIFY_URL", "https://hooks.example/SECRET?token=SECRET", "without user, query"),
        ("ORBIT_UPSTREAM_URL", "https://SECRET@upstream.example", "without user, query"),
        ("ORBIT_WS_ORIGINS", "https://o:SECRET@ops.example", "origins"),
        ("ORBIT_ALLOWED_HOSTS", "orbit.example:8080", "without a scheme, port or path"),
        ("ORBIT_ALLOWED_HOSTS", "*.example.com", "Write .example.com"),
        ("ORBIT_TRUSTED_PROXIES", "10.0.0.1/8", "first address"),
        ("ORBIT_DEBUG", "0\rORBIT_SECRET_KEY=SECRET", "line break"),
        ("ORBIT_SECRET_KEY", "SECRET" * 6 + "\n" + "SECRET", "line break"),
    ],
)
def test_an_error_says_what_to_change_and_shows_no_secret(name, text, advice):
    (line,) = error_of(name, text).splitlines()

    assert line.startswith(f"{name}: ")
    assert advice in line
    assert "SECRET" not in line.removeprefix(name)


@given(
    form=st.sampled_from(["mysql://o:{}@h/x?bad=1", "mysql://h/x?password={}", "mysql://o:p@h/x?password={}"]),
    signs=st.text("@:/?#[]&=;% 1", max_size=4),
)
def test_no_character_in_a_password_makes_an_error_show_it(form, signs):
    assert "SECRET" not in error_of("ORBIT_DATABASE_URL", form.format(f"SECRET{signs}SECRET"))


def test_the_path_of_the_lifecycle_webhook_is_not_shown():
    described = load({"ORBIT_DEBUG": "1", "ORBIT_NOTIFY_URL": "https://hooks.example/SECRET"}).describe()

    assert "hooks.example" in str(described) and "hooks.example/SECRET" not in str(described)
