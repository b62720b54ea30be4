"""A NODE without a URL, with real processes: the way to production, and a copy of production in staging."""

import os
import re
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from orbit_project.config.database_urls import parse_database_url
from tests.support import engine, psycopg2_driver
from tests.support.databases import Copy, private_database
from tests.support.fixtures import copy_schema
from tests.support.mariadb import start_private_mariadb
from tests.support.programs import program_source
from tests.support.sdk.node_project import SECONDS, TASKS, create_orbit_database, execute, project_on
from tests.support.server import ROOT
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.database, pytest.mark.timeout(900)]
CONNECTED_TASK = program_source(__file__, "derived_node_connected_task")


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


@pytest.mark.postgresql_only("shares the project's database")
@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
def test_ten_busy_slots_need_no_superuser_and_at_most_twenty_connections(tmp_path, stack, driver):
    url = stack.enter_context(private_database("steps"))
    execute(engine.postgres_admin_url(), f'ALTER ROLE "{parse_database_url(url).user}" CONNECTION LIMIT 20')
    project = project_on(url, tmp_path, stack)
    if driver == "psycopg2":
        project.environ["PYTHONPATH"] = os.pathsep.join([psycopg2_driver.environment()["PYTHONPATH"], str(ROOT)])
    (tmp_path / "jobs/tasks.py").write_text(TASKS + CONNECTED_TASK)

    project.manage("migrate")
    service = project.start("service", "orbit", "--concurrency", "10")
    service.wait_until_ready()

    web, task = project.web(), "sys.modules['jobs.tasks'].connected"
    assert web("django.db.connection.Database.__name__") == driver
    results = web(f"[{task}.enqueue(number).id for number in range(30)]")
    eventually(lambda: len(list(tmp_path.glob("*.started"))) == 10, SECONDS, describe=service.output)
    (tmp_path / "finish").touch()
    assert web(f"[value_of({task}, one) for one in {results}]") == list(range(30))
    service.process.terminate()
    assert service.process.wait(SECONDS) == 0
    assert "too many connections" not in service.output()

    # The project's own commands do not see Orbit's tables.
    assert project.rows("SELECT DISTINCT app FROM public.django_migrations") == [("orbit_outbox",)]
    assert "tasks_app" not in project.manage("dumpdata")
    project.manage("flush", "--no-input")
    assert project.rows("SELECT state, COUNT(*) FROM orbit_task GROUP BY state") == [("SUCCEEDED", 30)]


@pytest.mark.server_only("loads a dump")
def test_staging_runs_and_sends_nothing_of_production_until_it_is_confirmed(tmp_path, stack):
    url, staging_url = (stack.enter_context(private_database(name)) for name in ("shop", "staging"))
    production = project_on(url, tmp_path / "production", stack)
    staging = project_on(staging_url, tmp_path / "staging", stack)  # with the same secret key
    production.manage("migrate")
    create_orbit_database(url)
    copy_schema(production.database_url)
    original = production.start("service", "orbit", "--no-relay")
    original.wait_until_ready()
    unsent = production.web()("double.enqueue(21).id")
    create_orbit_database(staging_url)
    for source, target in {url: staging_url, production.database_url: staging.database_url}.items():
        Copy.of(source).fill(target)

    assert "is a copy" in staging.manage("orbit_outbox_relay", "--once", status=2)
    (confirmation,) = re.findall(r"`manage.py (orbit_confirm_database \w+)`", staging.manage("orbit", status=2))
    assert staging.rows("SELECT COUNT(*) FROM orbit_task") == [(0,)]

    staging.manage(*confirmation.split())
    confirmed = staging.start("service")
    confirmed.wait_until_ready()
    assert staging.web()(f"value_of(double, {unsent!r})") == 42
    assert staging.rows("SELECT COUNT(*) FROM orbit_task") == [(1,)]
    assert production.rows("SELECT COUNT(*) FROM orbit_task") == [(0,)]
    for service in (original, confirmed):
        service.process.terminate()
        assert service.process.wait(SECONDS) == 0, service.output()


@pytest.mark.mariadb_only("derives a second database")
def test_a_user_who_cannot_create_the_database_is_given_the_grant(tmp_path, stack):
    server = stack.enter_context(start_private_mariadb(scratch=True, buffer_pool="32M"))
    url = server.url
    execute(url, "CREATE USER shop@'127.0.0.1' IDENTIFIED BY 'p@ss/#'", "GRANT ALL ON * TO shop@'127.0.0.1'")
    project = project_on(url, tmp_path, stack, USER="shop", PASSWORD="p@ss/#")
    project.manage("migrate")

    (grant,) = re.findall(r"GRANT .*;", project.manage("orbit", status=2))
    execute(url, grant)

    assert "tasks_app.0001_initial" in project.manage("orbit_server", "migrate", "--plan")
