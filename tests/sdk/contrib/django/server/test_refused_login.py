"""A command exits when the database of its node refuses the login, so that it is restarted with fresh settings."""

import os
import signal
from contextlib import ExitStack
from urllib.parse import urlsplit

import pytest

from orbit_project.config.database_urls import parse_database_url
from tests.support import engine
from tests.support.databases import private_database
from tests.support.fixtures import copy_schema
from tests.support.proxies import proxy_to
from tests.support.sdk.node_project import SECONDS, Copy, Project, execute

pytestmark = [pytest.mark.slow, pytest.mark.database, pytest.mark.timeout(900)]
CONSOLE_LOGGING = """
LOGGING = {"version": 1, "handlers": {"console": {"class": "logging.StreamHandler"}}, "root": {"handlers": ["console"]}}
"""
CELERY_SETTINGS = """
from settings import *
INSTALLED_APPS += ["orbit_sdk.contrib.celery"]
"""
CELERY_APP = """
import os
from celery import Celery
os.environ["DJANGO_SETTINGS_MODULE"] = "celery_settings"
app = Celery(broker="orbit://")
"""


def start_celery_worker(project):
    (project.folder / "celery_settings.py").write_text(CELERY_SETTINGS)
    (project.folder / "proj.py").write_text(CELERY_APP)
    log = project.folder / "celery.log"
    with log.open("wb") as file:
        return Copy(project.popen("-m", "celery", "-A", "proj", "worker", "-c1", stdout=file, stderr=file), log)


def revocable_login(url, stack):
    """A URL of the database, and a function that makes the server refuse its login."""
    name = parse_database_url(url).name
    if engine.chosen_engine() == engine.POSTGRESQL:  # The tests' server checks no passwords.
        return url, lambda: execute(engine.postgres_admin_url(), f'ALTER ROLE "{name}" NOLOGIN')
    user, parts = f"rotated{os.getpid()}", urlsplit(url)
    account = f"{user}@'127.0.0.1'"
    execute(url, f"CREATE USER {account} IDENTIFIED BY 'canary71'", f"GRANT ALL ON `{name}`.* TO {account}")
    stack.callback(execute, url, f"DROP USER {account}")
    own_url = parts._replace(netloc=f"{user}:canary71@{parts.hostname}:{parts.port}").geturl()
    return own_url, lambda: execute(url, f"ALTER USER {account} IDENTIFIED BY 'another'")


@pytest.mark.server_only("SQLite has no login")
def test_the_command_exits_whether_its_node_is_serving_or_restarting(tmp_path):
    with ExitStack() as stack:
        url, revoke = revocable_login(stack.enter_context(private_database("rotated")), stack)
        copy_schema(url)
        proxy = stack.enter_context(proxy_to(url))
        project = Project(tmp_path, proxy.instead_of(url), stack)
        with (tmp_path / "settings.py").open("a") as settings:
            settings.write(CONSOLE_LOGGING)
        project.manage("migrate")
        serving = start_celery_worker(project)
        project.web()("held.enqueue('unreported').id")
        project.runner_of("unreported")
        restarting = project.start("restarting")
        restarting.wait_until_ready()
        (node,) = restarting.nodes()

        revoke()
        os.kill(node, signal.SIGKILL)
        proxy.cut()
        (tmp_path / "unreported").touch()

        for copy in (serving, restarting):
            assert copy.process.wait(SECONDS) == 1, copy.output()
            assert 'Error: the database of NODE["DATABASE_URL"] has been unusable' in copy.output()
            assert parse_database_url(url).password not in copy.output()
