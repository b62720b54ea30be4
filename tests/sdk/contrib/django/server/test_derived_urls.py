"""What the server makes of the project's DATABASES."""

from types import SimpleNamespace

import pytest

from orbit_project.config.database_urls import parse_database_url
from orbit_sdk.contrib.django.checks.node_checks import check_nodes
from orbit_sdk.contrib.django.server import derived
from orbit_sdk.errors import ConfigError

LOGIN = {"USER": "shop@eu", "PASSWORD": "p@ss/#?%+ ü"}


@pytest.fixture
def use_database(monkeypatch):
    def use(backend: str, **given) -> None:
        blank = dict.fromkeys(["USER", "PASSWORD", "HOST", "PORT"], "")
        values = {"ENGINE": f"django.db.backends.{backend}", "NAME": "shop", "OPTIONS": {}, **blank, **given}
        connection = SimpleNamespace(vendor=backend.removesuffix("3"), settings_dict=values)
        for module in (derived, derived):
            monkeypatch.setattr(module, "connections", {"default": connection})

    monkeypatch.delenv("ORBIT_DATABASE_URL", raising=False)
    return use


def server_view():
    return parse_database_url(derived.derived_url())


def test_postgresql_keeps_how_to_connect_and_drops_the_projects_session(use_database):
    kept = {"sslmode": "verify-full", "sslrootcert": "/etc/my ca.pem", "assume_role": "owner"}
    session = {"pool": {"max_size": 4}, "isolation_level": 4, "options": r"-c search_path=a,\ b endpoint=one"}
    use_database("postgresql", **LOGIN, HOST="/run/postgresql", PORT=6432, OPTIONS=kept | session)

    url = server_view()

    assert (url.name, url.user, url.password) == ("shop", *LOGIN.values())
    assert url.option == kept | {"options": "endpoint=one", "host": "/run/postgresql", "port": "6432"}
    assert "shop" not in repr(derived.derived_url())


def test_django_tenants_is_accepted_if_the_backend_that_it_wraps_is(use_database, settings):
    use_database("postgresql", ENGINE="django_tenants.postgresql_backend")
    assert server_view().name == "shop"

    settings.ORIGINAL_BACKEND = "django.contrib.gis.db.backends.postgis"
    assert server_view().name == "shop"

    settings.ORIGINAL_BACKEND = "iam"
    with pytest.raises(ConfigError, match="does not know the ORIGINAL_BACKEND 'iam'"):
        server_view()


def test_a_postgresql_service_needs_no_name(use_database):
    use_database("postgresql", NAME="", OPTIONS={"service": "shop", "passfile": ".pgpass"})

    assert server_view().option == {"service": "shop", "passfile": ".pgpass"}


@pytest.mark.parametrize(
    ("given", "host", "options"),
    [
        ({"HOST": "::1", "OPTIONS": {"ssl": {"ca": "/ca.pem"}, "charset": "latin1"}}, "::1", {"ssl_ca": "/ca.pem"}),
        ({"HOST": "/run/my.sock"}, "localhost", {"unix_socket": "/run/my.sock"}),
        ({"OPTIONS": {"read_default_file": "/my.cnf"}}, "", {"read_default_file": "/my.cnf"}),
    ],
)
def test_mysql_gets_a_second_database_on_the_same_server(use_database, given, host, options):
    use_database("mysql", **LOGIN, **given)

    url = server_view()

    assert (url.name, url.user, url.password, url.host, url.option) == ("shop_orbit", *LOGIN.values(), host, options)


@pytest.mark.parametrize(
    ("backend", "given", "reason"),
    [
        ("postgresql", {"ENGINE": "iam.postgresql"}, "does not know the ENGINE"),
        ("mysql", {"NAME": "n" * 59}, "NAME must have 1 to 58"),
        ("sqlite3", {"NAME": "file:shop?mode=ro"}, "NAME must be the path"),
    ],
)
def test_the_system_check_reports_what_cannot_be_derived(use_database, settings, backend, given, reason):
    settings.TASKS = {"default": {"BACKEND": "orbit_sdk.contrib.django.OrbitBackend", "OPTIONS": {"NODE": {}}}}
    use_database(backend, **given)

    (error,) = check_nodes(None)

    assert error.id == "orbit_sdk.E020" and reason in error.msg


def test_a_test_database_in_memory_passes_the_system_check(use_database, settings):
    settings.TASKS = {"default": {"BACKEND": "orbit_sdk.contrib.django.OrbitBackend", "OPTIONS": {"NODE": {}}}}
    use_database("sqlite3", NAME="file:memorydb_default?mode=memory&cache=shared")

    assert list(check_nodes(None)) == []


def test_a_url_in_the_environment_is_not_silently_ignored(use_database, monkeypatch):
    use_database("postgresql")
    monkeypatch.setenv("ORBIT_DATABASE_URL", "sqlite:///orbit.sqlite3")

    with pytest.raises(ConfigError, match="does not read the variable ORBIT_DATABASE_URL"):
        derived.derived_url()
