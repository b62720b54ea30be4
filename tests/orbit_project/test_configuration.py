"""Settings: published defaults, ranges, relations, refusals that say what was expected and found."""

import re

import pytest

from orbit_project.config import configuration
from orbit_project.config.configuration import VARIABLES, ConfigurationError, load
from orbit_project.config.setting_values import Address
from tests.support.doc_examples import DOCS

SECRET = "s" * 32
PRODUCTION = {"ORBIT_SECRET_KEY": SECRET, "ORBIT_DATABASE_URL": "mysql://orbit@db.example/orbit"}

# The published settings: their names and defaults are relied on by deployments.
DEFAULTS = {
    "ORBIT_DATABASE_URL": None,
    "ORBIT_SECRET_KEY": None,
    "ORBIT_DEBUG": "0",
    "ORBIT_HTTP_ADDR": "127.0.0.1:8080",
    "ORBIT_ALLOWED_HOSTS": None,
    "ORBIT_TRUSTED_PROXIES": None,
    "ORBIT_LOGIN_KEYS": None,
    "ORBIT_WS_ORIGINS": None,
    "ORBIT_NODE_ID": None,
    "ORBIT_NODE_ADDR": None,
    "ORBIT_UPSTREAM_URL": None,
    "ORBIT_UPSTREAM_TOKEN": None,
    "ORBIT_NOTIFY_URL": None,
    "ORBIT_WEBHOOK_NETWORKS": None,
    "ORBIT_CLAIM_PACING": "work",
    "ORBIT_OUTBOXES": None,
    "ORBIT_LOG_FORMAT": None,
    "ORBIT_LOG_LEVEL": "INFO",
    "ORBIT_METRICS_TOKEN": None,
    "ORBIT_SITE_URL": None,
    "ORBIT_ALERT_EMAILS": None,
    "ORBIT_ALERT_SENDER": None,
    "ORBIT_SMTP_URL": None,
    "ORBIT_ALERT_WEBHOOK_URL": None,
    "ORBIT_ACCEPT_RELAXED_DURABILITY": "0",
    "ORBIT_DATABASE_NOTIFY": "1",
}
# The same of numbers, with the lowest and the highest that is accepted beside the other defaults.
NUMBERS = {
    "ORBIT_UPSTREAM_TIMEOUT_MS": (10_000, 100, 300_000),
    "ORBIT_RESERVATION_MS": (10_000, 1_001, 29_999),
    "ORBIT_LEASE_MS": (30_000, 10_001, 86_400_000),
    "ORBIT_SCAN_CYCLE_MS": (1_000, 10, 9_999),
    "ORBIT_FINISH_GRACE_MS": (5_000, 0, 29_999),
    "ORBIT_MAX_LOSSES": (3, 1, 100),
    "ORBIT_CLAIM_POOL": (4, 1, 64),
    "ORBIT_CLAIMS_PER_CYCLE": (4, 1, 1_000),
    "ORBIT_CLAIM_BATCH": (32, 1, 1_000),
    "ORBIT_CLAIM_PENDING": (128, 4, 10_000),  # 1 by itself, but not below the claim pool
    "ORBIT_MAX_CONNECTIONS": (128, 1, 10_000),
    "ORBIT_HELLO_TIMEOUT_MS": (5_000, 100, 29_999),
    "ORBIT_SILENCE_TIMEOUT_MS": (30_000, 30_000, 3_600_000),
    "ORBIT_YIELD_MIN_DELTA": (1, 1, 18),
    "ORBIT_YIELD_DELAY_MS": (100, 0, 60_000),
    "ORBIT_MAX_YIELDS": (100, 1, 1_000_000),
    "ORBIT_STARVATION_ALERT_MS": (600_000, 1_000, 2_678_400_000),
    "ORBIT_DATABASE_CONNECTIONS": (None, 3, 1_000),
    "ORBIT_API_POOL": (8, 1, 256),
    "ORBIT_CONTROL_POOL": (4, 1, 64),
    "ORBIT_BATCH_BUDGET_MS": (8_000, 100, 25_000),
    "ORBIT_AUTH_FAILURES_PER_MINUTE": (20, 1, 100_000),
    "ORBIT_RETAIN_SUCCEEDED": (None, 1, 36_500),
    "ORBIT_RETAIN_TASKS": (30, 1, 36_500),
    "ORBIT_RETAIN_DEAD_LETTERS": (90, 1, 36_500),
    "ORBIT_RETAIN_EVENTS": (30, 1, 36_500),
    "ORBIT_RETAIN_RECEIPTS": (90, 90, 36_500),
    "ORBIT_RETAIN_AUDIT": (400, 1, 36_500),
    "ORBIT_RETAIN_SUBMISSION_AUDIT": (None, 1, 400),  # up to ORBIT_RETAIN_AUDIT
    "ORBIT_RETAIN_REPORTS": (30, 1, 36_500),
    "ORBIT_RETAIN_TASK_LOGS": (7, 0, 36_500),
}


def problems_of(environ: dict[str, str]) -> dict[str, str]:
    """The lines of the refusal, by the name that they begin with."""
    with pytest.raises(ConfigurationError) as caught:
        load(environ)
    return dict(line.split(": ", 1) for line in str(caught.value).splitlines())


@pytest.mark.smoke
def test_every_variable_has_its_published_default():
    numbers = {name: None if default is None else str(default) for name, (default, _, _) in NUMBERS.items()}

    assert {variable.name: variable.default for variable in VARIABLES} == DEFAULTS | numbers


@pytest.mark.parametrize("name", [one.name for one in VARIABLES if one.kind.expected.startswith("an integer")])
def test_numbers_are_accepted_up_to_their_bounds_and_refused_beyond(name):
    _, low, high = NUMBERS[name]

    for value in (low, high):
        assert getattr(load({**PRODUCTION, name: str(value)}), configuration.BY_NAME[name].attribute) == value
    for value in (low - 1, high + 1):
        assert problems_of({**PRODUCTION, name: str(value)})


@pytest.mark.parametrize("text", ["4 000", "+4", "-4", "4.0", "1e3", "1_000", "٤", "four", "0x10", "9" * 13])
def test_a_number_is_plain_decimal_digits(text):
    problem = problems_of({**PRODUCTION, "ORBIT_LEASE_MS": text})["ORBIT_LEASE_MS"]

    assert problem == f"expected an integer from 300 to 86400000 (ms); found {text!r}"


@pytest.mark.parametrize("text", ["2", "-1", "maybe", "truee"])
def test_a_switch_refuses_other_words(text):
    assert problems_of({**PRODUCTION, "ORBIT_DEBUG": text})["ORBIT_DEBUG"] == f"expected 0 or 1; found {text!r}"


@pytest.mark.parametrize(
    ("periods", "days"),
    [
        ({}, 30),
        ({"TASKS": "100"}, 100),
        ({"TASKS": "1000"}, 400),
        ({"AUDIT": "400"}, 400),
        ({"AUDIT": "7"}, 7),
        ({"AUDIT": "3000", "SUBMISSION_AUDIT": "500"}, 500),
    ],
)
def test_submissions_are_audited_as_long_as_tasks_are_kept_unless_an_audit_period_is_set(periods, days):
    environ = PRODUCTION | {f"ORBIT_RETAIN_{name}": text for name, text in periods.items()}

    assert load(environ).retain_submission_audit_days == days


def test_an_unknown_name_is_refused_with_a_near_one():
    problem = problems_of({**PRODUCTION, "ORBIT_LEESE_MS": "1"})["ORBIT_LEESE_MS"]

    assert problem == "unknown setting. Did you mean ORBIT_LEASE_MS?"


@pytest.mark.parametrize(
    "name",
    [
        *("ORBIT_URL", "ORBIT_TOKEN", "ORBIT_CREDENTIALS_FILE", "ORBIT_APP_VERSION"),
        *("ORBIT_TEST_X", "ORBIT_EXAMPLE_X", "ORBIT_BENCH_X", "HOME"),
    ],
)
def test_variables_of_clients_tests_and_others_are_ignored(name):
    assert load({**PRODUCTION, name: "anything"}) == load(PRODUCTION)


def test_no_variable_of_the_manual_is_refused_as_unknown():
    pages = [DOCS.parent / "README.md", *DOCS.rglob("*.md")]
    names = {name for page in pages for name in re.findall(r"\bORBIT_[A-Z_]*[A-Z]\b", page.read_text())}
    from_kubernetes = {"ORBIT_PORT": "tcp://127.0.0.1:1"}

    assert "ORBIT_WEBHOOK_SECRET" in names
    assert load(dict.fromkeys(names, "") | from_kubernetes | PRODUCTION) == load(PRODUCTION)


def test_everything_that_is_wrong_is_reported_at_once():
    problems = problems_of({"ORBIT_LEASE_MS": "x", "ORBIT_WHAT": "1", "ORBIT_CLAIM_PACING": "fast"})

    assert set(problems) == {"ORBIT_LEASE_MS", "ORBIT_WHAT", "ORBIT_CLAIM_PACING"}
    assert problems["ORBIT_CLAIM_PACING"] == "expected one of work, literal; found 'fast'"


@pytest.mark.parametrize(
    ("environ", "blamed"),
    [
        ({"ORBIT_SCAN_CYCLE_MS": "10000"}, "ORBIT_SCAN_CYCLE_MS"),
        ({"ORBIT_RESERVATION_MS": "30000"}, "ORBIT_RESERVATION_MS"),
        ({"ORBIT_FINISH_GRACE_MS": "30000"}, "ORBIT_FINISH_GRACE_MS"),
        ({"ORBIT_HELLO_TIMEOUT_MS": "30000"}, "ORBIT_HELLO_TIMEOUT_MS"),
        ({"ORBIT_CLAIM_POOL": "5", "ORBIT_CLAIM_PENDING": "4"}, "ORBIT_CLAIM_POOL"),
        ({"ORBIT_UPSTREAM_TOKEN": "t"}, "ORBIT_UPSTREAM_TOKEN"),
        ({"ORBIT_DEBUG": "1", "ORBIT_HTTP_ADDR": ":80", "ORBIT_ALLOWED_HOSTS": "x"}, "ORBIT_DEBUG"),
    ],
)
def test_relations_between_settings_are_checked(environ, blamed):
    assert set(problems_of({**PRODUCTION, **environ})) == {blamed}


@pytest.mark.parametrize(
    ("name", "text", "message"),
    [
        ("ORBIT_RESERVATION_MS", "40000", "less than ORBIT_LEASE_MS; found 40000, and ORBIT_LEASE_MS is 30000"),
        ("ORBIT_UPSTREAM_TOKEN", "hunter2", "empty unless ORBIT_UPSTREAM_URL is set; found a token,"),
    ],
)
def test_a_conflict_between_settings_states_the_rule(name, text, message):
    assert problems_of({**PRODUCTION, name: text})[name].startswith(f"expected {message}")


@pytest.mark.parametrize("name", PRODUCTION)
def test_secret_key_and_database_are_required_outside_debug(name):
    assert problems_of({})[name].endswith("; found nothing")
    assert problems_of({**PRODUCTION, name: ""})[name].endswith("; found nothing")


def test_secret_key_and_database_have_defaults_in_debug():
    assert len(load({"ORBIT_DEBUG": "1"}).secret_key) >= 32
    assert str(load({"ORBIT_DEBUG": "1"}).database_url) == "sqlite:///var/orbit.sqlite3"


@pytest.mark.parametrize("name", ["ORBIT_SECRET_KEY", "ORBIT_METRICS_TOKEN"])
def test_a_wrong_secret_is_not_repeated_in_the_message(name):
    problem = problems_of({**PRODUCTION, name: "hunter2"})[name]

    assert "hunter2" not in problem
    assert problem.endswith("; found 7 characters (not shown)")


@pytest.mark.parametrize(
    "url",
    [
        "mysql://u:hunter2@/x",
        "mysq://u:hunter2@h/x",
        "mysql://u:hunter2@h/x?bad=1",
        "u:hunter2@h",
        "mysql://u:hunter2@[/x",
    ],
)
def test_a_wrong_database_url_is_shown_without_its_password(url):
    assert "hunter2" not in problems_of({**PRODUCTION, "ORBIT_DATABASE_URL": url})["ORBIT_DATABASE_URL"]


def test_hosts_default_to_loopback_names_and_are_required_elsewhere():
    assert load(PRODUCTION).allowed_hosts == ("127.0.0.1", "localhost", "[::1]")
    assert "ORBIT_ALLOWED_HOSTS" in problems_of({**PRODUCTION, "ORBIT_HTTP_ADDR": "0.0.0.0:80"})
    named = load({**PRODUCTION, "ORBIT_HTTP_ADDR": ":80", "ORBIT_ALLOWED_HOSTS": "Orbit.example, 10.0.0.1"})
    assert named.allowed_hosts == ("orbit.example", "10.0.0.1")
    assert named.http_addr == Address("0.0.0.0", 80)


def test_lists_are_parsed_item_by_item():
    read = load(
        {**PRODUCTION, "ORBIT_TRUSTED_PROXIES": "10.0.0.0/8,::1", "ORBIT_WS_ORIGINS": "https://Ops.example:8443"}
    )

    assert [str(network) for network in read.trusted_proxies] == ["10.0.0.0/8", "::1/128"]
    assert read.ws_origins == ("https://ops.example:8443",)


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("ORBIT_TRUSTED_PROXIES", "10.0.0.1/8"),
        ("ORBIT_TRUSTED_PROXIES", "proxy.example"),
        ("ORBIT_WS_ORIGINS", "null"),
        ("ORBIT_WS_ORIGINS", "https://ops.example/path"),
        ("ORBIT_ALLOWED_HOSTS", ","),
        ("ORBIT_ALLOWED_HOSTS", "https://a"),
        ("ORBIT_HTTP_ADDR", "127.0.0.1"),
        ("ORBIT_HTTP_ADDR", "127.0.0.1:65536"),
        ("ORBIT_NODE_ADDR", "[::g]:1"),
        ("ORBIT_UPSTREAM_URL", "ftp://host"),
        ("ORBIT_UPSTREAM_URL", "https://user@host"),
        ("ORBIT_NOTIFY_URL", "/relative"),
        ("ORBIT_NODE_ID", "n" * 65),
        ("ORBIT_NODE_ID", "n\u200bode"),
        ("ORBIT_LOG_LEVEL", "loud"),
        ("ORBIT_LOG_FORMAT", "xml"),
        ("ORBIT_METRICS_TOKEN", "fifteen-chars-x"),
        ("ORBIT_SECRET_KEY", "s" * 31),
    ],
)
def test_malformed_values_are_refused(name, text):
    assert name in problems_of({**PRODUCTION, name: text})


def test_an_empty_value_of_an_optional_setting_means_none():
    assert load({**PRODUCTION, "ORBIT_NODE_ADDR": "", "ORBIT_METRICS_TOKEN": ""}).node_addr is None


def test_log_lines_are_for_people_in_debug_and_for_programs_elsewhere():
    assert load({"ORBIT_DEBUG": "1"}).log_format == "console"
    assert load(PRODUCTION).log_format == "json"
    assert load({**PRODUCTION, "ORBIT_LOG_FORMAT": "console"}).log_format == "console"


def test_the_node_id_is_host_name_and_address_within_its_limit(monkeypatch):
    monkeypatch.setattr(configuration.socket, "gethostname", lambda: "h" * 80)

    node_id = load(PRODUCTION).node_id

    assert len(node_id) == 61  # and room for "/99", the number of a process
    assert node_id.endswith("/127.0.0.1:8080")


def test_binding_elsewhere_derives_again_what_was_derived():
    loaded = load(PRODUCTION)

    moved = loaded.bound_to(Address("127.0.0.1", 9000))

    assert moved.http_addr == Address("127.0.0.1", 9000)
    assert moved.node_id.endswith("/127.0.0.1:9000")
    with pytest.raises(ConfigurationError, match="ORBIT_ALLOWED_HOSTS"):
        loaded.bound_to(Address("0.0.0.0", 9000))
    with pytest.raises(ConfigurationError, match="ORBIT_DEBUG"):
        load({"ORBIT_DEBUG": "1", "ORBIT_ALLOWED_HOSTS": "x"}).bound_to(Address("0.0.0.0", 9000))


def test_binding_elsewhere_keeps_what_was_set_by_name():
    loaded = load({**PRODUCTION, "ORBIT_NODE_ID": "alpha", "ORBIT_ALLOWED_HOSTS": "orbit.example"})

    moved = loaded.bound_to(Address("0.0.0.0", 9000))

    assert (moved.node_id, moved.allowed_hosts) == ("alpha", ("orbit.example",))
