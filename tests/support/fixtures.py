"""The fixtures of the suite: a real server, callers of its API, worker sockets.

`orbit_server` lives as long as the test process and is shared: a test makes its own queue in it. A test that needs
other settings, stops the server or kills it takes `start_orbit_server`, which gives a node that is the test's alone.
"""

import contextlib
import itertools
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from importlib import import_module
from typing import Any

import django
import pytest
from django.apps import apps
from django.db import connection, transaction

from orbit_project.settings import ORBIT as DEFAULTS
from tasks_app.domain.core.ledger import watches
from tasks_app.domain.core.submission import registry
from tests.support.api import Api
from tests.support.databases import ROOT, Copy, once_for, once_in_this_run, private_database, server_version
from tests.support.engine import chosen_engine
from tests.support.server import Credentials, ServerProcess, bootstrap, command, manage
from tests.support.worker_sockets import WorkerSocket
from tests.tasks_app import books
from tests.tasks_app.factories import Tenant, make_tenant

# By default, pytest shows the values of a failed assertion only in test modules and plugins.
pytest.register_assert_rewrite(
    *(f"tests.support.{name}" for name in ("admin", "domain", "lifecycle", "sdk", "serving", "workers"))
)

_numbers = itertools.count(1)


@dataclass(frozen=True)
class Site:
    """A migrated database with two namespaces of one application and one of another, each with a credential."""

    database_url: str
    aged: Credentials
    strict: Credentials
    foreign: Credentials


@dataclass(frozen=True)
class RunningOrbit:
    """A node on a site."""

    site: Site
    server: ServerProcess

    @property
    def url(self) -> str:
        return self.server.url

    @property
    def websocket_url(self) -> str:
        return self.server.websocket_url

    @property
    def aged(self) -> Credentials:
        return self.site.aged

    @property
    def strict(self) -> Credentials:
        return self.site.strict

    @property
    def foreign(self) -> Credentials:
        return self.site.foreign

    def command(self, *arguments: str) -> None:
        """`manage.py …` on this site's database, within this process."""
        command(self.site.database_url, *arguments)

    def manage(self, *arguments: str, check: bool = True) -> Any:
        """`manage.py …` on this site's database."""
        return manage(self.site.database_url, *arguments, check=check)


@contextlib.contextmanager
def make_site() -> Iterator[Site]:
    """A migrated database with its credentials, for fixtures of other scopes than those below."""
    copy, credentials = once_in_this_run("site", _first_site)
    with private_database(f"site{next(_numbers)}") as url:
        copy.fill(url)
        yield Site(url, *credentials)


def _first_site() -> tuple[Copy, tuple[Credentials, Credentials, Credentials]]:
    with migrated_database("first_site") as url:
        credentials = (
            bootstrap(url, application="tests", namespace="aged"),
            bootstrap(url, application="tests", namespace="strict", policy="STRICT"),
            bootstrap(url, application="others", namespace="foreign"),
        )
        return Copy.of(url), credentials


@contextlib.contextmanager
def migrated_database(purpose: str) -> Iterator[str]:
    """The URL of a database with the schema and nothing in it."""
    with private_database(purpose) as url:
        copy_schema(url)
        yield url


def copy_schema(url: str) -> None:
    """Creates the tables in an empty database, much faster than the migrations would."""
    once_in_this_run("schema", _schema).fill(url)


# What the tables come from. Applying the migrations takes longer than a hundred tests.
SCHEMA_FILES = (
    *("*/migrations/*.py", "*/models.py", "*/models/*.py", "requirements/*.txt"),
    *("tasks_app/databases/*.py", f"tasks_app/databases/{chosen_engine()}/*.py"),
    *(f"tasks_app/{name}.py" for name in ("columns", "dialect", "fields", "limits", "states")),
    *(f"sdk/orbit_sdk/contrib/django/{name}.py" for name in ("migrations/*", "models", "apps")),
    *("orbit_project/settings.py", "tests/schema_settings.py"),
)


def _schema() -> Copy:
    files = [file for pattern in SCHEMA_FILES for file in ROOT.glob(pattern)]
    return once_for(files, f"schema-django-{django.__version__}-{server_version()}", _migrated)


def _migrated() -> Copy:
    with private_database("schema") as url:
        manage(url, "migrate", "--verbosity", "0", DJANGO_SETTINGS_MODULE="tests.schema_settings")
        return Copy.of(url)


@pytest.fixture(scope="session")
def django_db_setup(django_db_blocker: Any) -> Iterator[None]:
    """The database of this process, instead of pytest-django's, which would apply all migrations anew."""
    with migrated_database("main"):
        yield
        with django_db_blocker.unblock():
            connection.close()


def empty_tables(*other_apps: str) -> None:
    """Deletes the rows of every Orbit table that has any; far cheaper than truncating all tables."""
    names = [
        model._meta.db_table
        for app in ("tasks_app", "workers_app", "lifecycle_app", *other_apps)
        for model in apps.get_app_config(app).get_models()
    ]
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute("SELECT " + ", ".join(f"EXISTS(SELECT 1 FROM {name})" for name in names))
        for name, has_rows in zip(names, cursor.fetchone(), strict=True):
            if has_rows:
                cursor.execute(f"DELETE FROM {name}")
    registry._cache.clear()  # ids of an earlier test's rows may come again
    watches._versions.clear()


def _restore_operator_groups() -> None:
    """A test with `django_db(transaction=True)` truncates all tables, including what the migrations stored."""
    if not apps.get_model("auth.Group").objects.exists():
        import_module("orbit_project.migrations.0001_operator_groups").make_groups(apps, None)
        import_module("orbit_project.migrations.0003_rights_to_create").grant(apps, None)
        import_module("orbit_project.migrations.0004_rights_to_delete").grant(apps, None)
        import_module("orbit_project.migrations.0005_rights_to_run_now").grant(apps, None)


def _delete_users_and_logins() -> None:
    for name in ("auth.User", "sessions.Session", "axes.AccessAttempt", "axes.AccessLog"):
        apps.get_model(name).objects.all().delete()


@pytest.fixture
def database(django_db_setup: None, django_db_blocker: Any) -> Iterator[None]:
    """A database with real, committed transactions that is emptied after each test.

    Units refuse to be nested in a test's transaction, and threads must see each other. Whatever a test did, the books
    must balance afterwards: counters, permits, revisions and events are counted again.
    """
    with django_db_blocker.unblock():
        empty_tables()
        _restore_operator_groups()
        yield
        connection.close_if_unusable_or_obsolete()  # some tests break it
        try:
            books.assert_balanced()
        finally:
            empty_tables()
            _delete_users_and_logins()


@pytest.fixture
def transactional_db(django_db_setup: None, django_db_blocker: Any) -> Iterator[None]:
    """Replaces pytest-django's fixture, which truncates every table and recreates the permissions after each test."""
    with django_db_blocker.unblock():
        yield
        connection.close()
        empty_tables("orbit_outbox")
        _delete_users_and_logins()


@pytest.fixture
def tenant(database: None) -> Tenant:
    """An application with an AGED namespace, a queue and a credential that may do everything."""
    return make_tenant()


@pytest.fixture
def strict_tenant(database: None) -> Tenant:
    """The same in a STRICT namespace."""
    return make_tenant(policy="STRICT")


@pytest.fixture
def default_leases(settings: Any) -> None:
    """The default reservation and lease durations, instead of the long ones in tests/settings.py."""
    settings.ORBIT = replace(settings.ORBIT, reservation_ms=DEFAULTS.reservation_ms, lease_ms=DEFAULTS.lease_ms)


@pytest.fixture(scope="session")
def orbit_site() -> Iterator[Site]:
    """The shared server's database and credentials."""
    with make_site() as site:
        yield site


@pytest.fixture(scope="session")
def orbit_server(orbit_site: Site) -> Iterator[RunningOrbit]:
    """The shared node, with the settings as they are by default."""
    with ServerProcess(orbit_site.database_url) as server:
        yield RunningOrbit(orbit_site, server)


@pytest.fixture
def fresh_site() -> Iterator[Site]:
    """A database and credentials of the test's own."""
    with make_site() as site:
        yield site


@pytest.fixture
def start_orbit_server(fresh_site: Site) -> Iterator[Callable[..., RunningOrbit]]:
    """Start nodes on the test's own site: `start_orbit_server(ORBIT_LEASE_MS="2000")`; all are stopped afterwards."""
    started: list[ServerProcess] = []

    def start(*, wait: bool = True, **options: Any) -> RunningOrbit:
        server = ServerProcess(fresh_site.database_url, **options)
        started.append(server)
        server.start(wait=wait)
        return RunningOrbit(fresh_site, server)

    yield start
    for server in started:
        if server.process is not None and server.process.poll() is None:
            server.stop()


@pytest.fixture
def api(orbit_server: RunningOrbit) -> Iterator[Api]:
    """The shared server's API, in the AGED namespace."""
    with Api(orbit_server.url, orbit_server.aged.token) as caller:
        yield caller


@pytest.fixture
def strict_api(orbit_server: RunningOrbit) -> Iterator[Api]:
    """The shared server's API, in the STRICT namespace."""
    with Api(orbit_server.url, orbit_server.strict.token) as caller:
        yield caller


@pytest.fixture
def foreign_api(orbit_server: RunningOrbit) -> Iterator[Api]:
    """The shared server's API, as another application sees it."""
    with Api(orbit_server.url, orbit_server.foreign.token) as caller:
        yield caller


@pytest.fixture
def connect_worker(orbit_server: RunningOrbit) -> Iterator[Callable[..., WorkerSocket]]:
    """Connect a worker without a hello: `connect_worker()`, `connect_worker(token=…, running=…)`. Closed afterwards."""
    opened: list[WorkerSocket] = []

    def connect(
        *, token: str | None = "", running: RunningOrbit | None = None, headers: dict[str, str] | None = None
    ) -> WorkerSocket:
        node = running or orbit_server
        socket = WorkerSocket(node.websocket_url, node.aged.token if token == "" else token, headers=headers)
        opened.append(socket)
        return socket

    yield connect
    for socket in opened:
        socket.close()


@pytest.fixture
def no_database(django_db_blocker: Any) -> Iterator[None]:
    """Pools and loops close the connections of their threads. There are none here, but that must be allowed."""
    with django_db_blocker.unblock():
        yield
