"""Orbit's threads and a project's tasks recover from connections that have become useless."""

import subprocess
import sys
from contextlib import ExitStack

import pytest

from orbit_project.config.database_urls import parse_database_url
from tests.support import engine, psycopg2_driver
from tests.support.databases import private_database
from tests.support.fixtures import copy_schema
from tests.support.proxies import proxy_to
from tests.support.sdk.node_project import SECONDS, execute, project_on
from tests.support.server import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.database, pytest.mark.timeout(900)]
PROGRAM = "tests.sdk.contrib.django.programs.failover_program"


@pytest.mark.parametrize(
    "environ",
    [
        pytest.param({}, id="default", marks=pytest.mark.server_only("SQLite has no connection to lose")),
        pytest.param(psycopg2_driver.environment(), id="psycopg2", marks=pytest.mark.postgresql_only("its driver")),
    ],
)
def test_every_thread_recovers(environ):
    with private_database("failover") as url:
        command = [sys.executable, "-m", PROGRAM, url, "persistent"]
        done = subprocess.run(command, env=environ, cwd=ROOT, capture_output=True, text=True, timeout=800, check=False)
    assert done.returncode == 0, done.stderr


@pytest.mark.postgresql_only("the README's setup")
def test_the_service_outlasts_silence_and_exits_when_its_login_is_refused(tmp_path):
    with ExitStack() as stack:
        url = stack.enter_context(private_database("silence"))
        proxy = stack.enter_context(proxy_to(url))
        project = project_on(url, tmp_path, stack)
        project.manage("migrate")
        copy_schema(project.database_url)
        web = project.web()
        first = web("double.enqueue(1).id")
        with (tmp_path / "settings.py").open("a") as settings:  # The web process keeps its direct connection.
            settings.write(f'DATABASES["default"] |= {{"PORT": {proxy.port}, "CONN_MAX_AGE": 600}}\n')
        service = project.start("service")
        service.wait_until_ready()
        assert web(f"value_of(double, {first!r})") == 2

        proxy.silence()
        assert web("value_of(double, double.enqueue(2).id)") == 4

        execute(engine.postgres_admin_url(), f'ALTER ROLE "{parse_database_url(url).user}" NOLOGIN')
        assert service.process.wait(SECONDS) == 1
        assert "the database 'default' has been unusable" in service.output()
