"""Orbit's threads and a project's tasks recover from connections that have become useless."""

import subprocess
import sys
from contextlib import ExitStack

import pytest

from orbit_project.config.database_urls import parse_database_url
from tests.support import engine, psycopg2_driver
from tests.support.databases import private_database
from tests.support.fixtures import copy_schema
from tests.support.programs import program_source
from tests.support.proxies import proxy_to
from tests.support.sdk.node_project import SECONDS, execute, project_on
from tests.support.server import ROOT
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.database, pytest.mark.timeout(900)]
PROGRAM = "tests.sdk.contrib.django.programs.failover_program"
OUTAGE_TASKS = program_source(__file__, "failover_outage_tasks")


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


@pytest.mark.postgresql_only("the README's setup")
def test_an_outage_uses_no_attempts_and_repeats_only_safe_tasks(tmp_path):
    with ExitStack() as stack:
        url = stack.enter_context(private_database("outage"))
        proxy = stack.enter_context(proxy_to(url))
        project = project_on(url, tmp_path, stack)
        project.node["DATABASE_URL"] = url
        with (tmp_path / "jobs/tasks.py").open("a") as tasks:
            tasks.write(OUTAGE_TASKS)
        copy_schema(url)
        project.manage("migrate")
        web = project.web()

        def enqueue(task, name):
            return web(f"sys.modules['jobs.tasks'].{task}.enqueue({name!r}).id")

        def runs():
            return {path.stem: len(path.read_text()) for path in tmp_path.glob("*.runs")}

        def await_tasks(count, condition):
            query = f"SELECT COUNT(*) FROM orbit_task WHERE {condition}"
            eventually(lambda: project.rows(query) == [(count,)], SECONDS, describe=service.output)

        enqueue("safe", "safe")
        enqueue("unsafe", "begun")
        with (tmp_path / "settings.py").open("a") as settings:
            settings.write(f'DATABASES["default"]["PORT"] = os.environ.get("DIRECT_PORT", {proxy.port})\n')
        service = project.start("service")
        service.wait_until_ready()
        eventually(lambda: len(runs()) == 2, SECONDS, describe=service.output)

        proxy.refuse()
        proxy.cut()
        (tmp_path / "outage").touch()
        await_tasks(1, "state = 'FAILED'")
        enqueue("unsafe", "later")
        project.manage("orbit_outbox_relay", "--once", DIRECT_PORT=str(parse_database_url(url).port))
        await_tasks(2, "attempts > 2")
        assert runs() == {"safe": 1, "begun": 1}

        proxy.refuse(False)
        await_tasks(2, "state = 'SUCCEEDED'")
        assert runs() == {"safe": 2, "begun": 1, "later": 1}
        await_tasks(1, "max_attempts - attempts = 1")
