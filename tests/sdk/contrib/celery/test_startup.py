"""A starting `celery worker` waits for its database, and writes why it cannot work to its log file."""

import json
import os
import signal
import sys
from contextlib import ExitStack
from types import SimpleNamespace
from urllib.parse import urlsplit

import pytest

from orbit_sdk.contrib.django.worker.green_threads import patching_notice
from tests.sdk.contrib.celery.worker_project import CELERY, Site
from tests.support import engine
from tests.support.proxies import proxy_to
from tests.support.sdk.node_project import SECONDS, execute
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.database, pytest.mark.timeout(600)]
needs_server = pytest.mark.server_only("SQLite has no server and no users")
WAITING = "The database is not available. Trying again"
DISABLING = """
LOGGING = {"version": 1, "disable_existing_loggers": True, "handlers": {"console": {"class": "logging.StreamHandler"}}}
LOGGING["root"] = {"handlers": ["console"]}
"""
OWN_SETUP = f"""{DISABLING}
import celery.signals, logging.config
celery.signals.setup_logging.connect(lambda **_: logging.config.dictConfig(LOGGING), weak=False)
"""
QUERYING_CHECK = """
import django.core.checks, django.db
django.core.checks.register(lambda **_: django.db.connection.ensure_connection() or [])
"""
LOST_CONNECTION = """
import django.db, django.db.backends.base.introspection as introspection
def lose_connection(*args, **kwargs):
    raise django.db.OperationalError("the server closed the connection")
introspection.BaseDatabaseIntrospection.table_names = lose_connection
"""
GEVENT = """
import sys, types
sys.modules["gevent.monkey"] = types.SimpleNamespace(is_module_patched=lambda name: name == "threading")
"""


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with ExitStack() as stack:
        yield Site(tmp_path_factory.mktemp("startup"), stack)


@pytest.fixture
def log(tmp_path):
    (tmp_path / "one.log").touch()
    return (tmp_path / "one.log").read_text


@pytest.fixture
def start(site, tmp_path):
    def start(settings, *flags, **node):
        files = (f"--logfile={tmp_path}/%n%I.log", f"--pidfile={tmp_path}/%n.pid")  # as `celery multi` passes them
        environ = {"MORE_SETTINGS": settings, "NODE": json.dumps(site.project.node | node)}
        return site.start(*CELERY, "-c1", "-n", "one@here", *files, *flags, **environ)

    return start


@pytest.fixture
def down(site):
    """A proxy that refuses connections, and the settings that put it before the project's database."""
    with proxy_to(site.project.database_url) as proxy:
        proxy.refuse()
        port = urlsplit(proxy.instead_of(site.project.database_url)).port
        yield proxy, f"DATABASES['default'] |= dict(HOST='127.0.0.1', PORT={port}, OPTIONS={{}})\n"


@pytest.mark.parametrize(
    ("settings", "status", "reason"),
    [
        ("CELERY_TASK_PROTOCOL = 1", 2, "orbit_celery.E011"),
        pytest.param(GEVENT + "ROOT_URLCONF = 'absent'", 1, "No module named 'absent'\ngevent has", id="crash"),
        ("INSTALLED_APPS.remove('orbit_sdk.contrib.celery')", 1, "in INSTALLED_APPS"),
    ],
)
def test_a_failure_before_celery_sets_up_logging_is_in_the_file(start, log, settings, status, reason):
    worker = start(DISABLING + settings)

    assert worker.process.wait(SECONDS) == status, worker.output()
    assert reason in log()


def test_a_connection_that_is_lost_during_the_start_is_reported_in_one_line(start, log):
    worker = start(LOST_CONNECTION)

    assert worker.process.wait(SECONDS) == 1, worker.output()
    assert "the database cannot be used: the server closed the connection" in log()
    assert "Traceback" not in log()


def test_warnings_and_the_servers_error_are_in_a_file_that_the_project_leaves_out(start, log, tmp_path):
    worker = start(OWN_SETUP + GEVENT + "CELERY_TASK_ALWAYS_EAGER = True", DATABASE_URL=f"sqlite:///{tmp_path}")

    assert worker.process.wait(SECONDS) == 2, worker.output()
    warnings, failure = log().split("CRITICAL")
    for text in ("the database cannot be used", "gevent has monkey-patched"):
        assert text in warnings
        assert text in failure
    assert "task_always_eager is set" in warnings


@needs_server
def test_a_missing_privilege_is_named_in_the_file(site, start, log):
    url, settings = site.project.database_url, DISABLING
    with ExitStack() as stack:
        if engine.chosen_engine() == engine.POSTGRESQL:
            execute(url, "REVOKE ALL ON orbit.django_migrations FROM CURRENT_USER")
            stack.callback(execute, url, "GRANT ALL ON orbit.django_migrations TO CURRENT_USER")
        else:
            user, name = f"limited{os.getpid()}", site.web("connection.settings_dict['NAME']")
            execute(url, f"CREATE USER {user}@'127.0.0.1'", f"GRANT ALL ON `{name}`.* TO {user}@'127.0.0.1'")
            stack.callback(execute, url, f"DROP USER {user}@'127.0.0.1'")
            settings += f"DATABASES['default'] |= dict(USER={user!r}, PASSWORD='')"

        assert start(settings).process.wait(SECONDS) == 2

    assert "GRANT " in log().partition("CRITICAL")[2]


def test_a_restored_dump_is_explained_in_the_file(site, start, log):
    rows = "sys.modules['orbit_sdk.contrib.django.server.models'].ProjectDatabase.objects"
    elsewhere = json.dumps({"places": ["elsewhere"], "servers": ["another"], "keys": ["another"], "clusters": {}})
    assert site.web(f"{rows}.update_or_create(pk=1, defaults=dict(fingerprint={elsewhere!r}))[0].pk") == 1
    try:
        assert start(DISABLING).process.wait(SECONDS) == 2
    finally:
        site.web(f"{rows}.all().delete()")

    assert log().count("the project's database is a copy") == 1
    assert "orbit_confirm_database" in log()


@needs_server
def test_a_worker_waits_for_the_projects_database_and_for_orbits(site, start, log, down):
    proxy, settings = down
    with proxy_to(site.project.database_url) as second:
        second.refuse()
        worker = start(settings, "--purge", "-linfo", DATABASE_URL=second.instead_of(site.project.database_url))

        eventually(lambda: WAITING in log(), SECONDS, describe=worker.output)
        proxy.refuse(False)
        eventually(lambda: "seconds: the node did not start" in log(), SECONDS, describe=log)
        second.refuse(False)

        worker.wait_for("worker_ready")
        assert site.in_task("1 + 1") == 2
        worker.stop()
    assert log().count("node ready on") == 1


@needs_server
@pytest.mark.parametrize(
    ("more", "number", "status"), [("", signal.SIGTERM, 0), (QUERYING_CHECK, signal.SIGQUIT, 1)], ids=["warm", "cold"]
)
def test_a_waiting_worker_has_a_pidfile_and_can_be_stopped(start, log, down, tmp_path, more, number, status):
    worker = start(down[1] + more)
    eventually(lambda: WAITING in log(), SECONDS, describe=worker.output)
    assert int((tmp_path / "one.pid").read_text()) == worker.process.pid

    worker.process.send_signal(number)

    assert worker.process.wait(SECONDS) == status, worker.output()
    assert not (tmp_path / "one.pid").exists()


@needs_server
@pytest.mark.parametrize(
    ("more", "is_down", "retries"),
    [
        ("CELERY_BROKER_CONNECTION_MAX_RETRIES = 1", True, 1),
        ("CELERY_BROKER_CONNECTION_RETRY_ON_STARTUP = False", True, 0),
        ("DATABASES['default']['USER'] = 'unknown'", False, 0),
    ],
)
def test_celerys_settings_and_a_refused_login_end_the_wait(start, log, down, more, is_down, retries):
    proxy, settings = down
    proxy.refuse(is_down)

    assert start(settings + more).process.wait(SECONDS) == 2, log()
    assert log().count(WAITING) == retries
    assert "cannot connect to the project's database" in log()
    assert "Orbit ignores" not in log()


@pytest.mark.parametrize(("patched", "named"), [({"thread"}, "eventlet"), (set(), "")])
def test_eventlet_is_named_only_once_it_has_patched(monkeypatch, patched, named):
    monkeypatch.setitem(sys.modules, "eventlet.patcher", SimpleNamespace(is_monkey_patched=patched.__contains__))

    assert patching_notice().partition(" ")[0] == named
