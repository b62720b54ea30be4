"""Processes that start before the first `migrate` do not fill PostgreSQL's log with queries of missing tables."""

import re
import subprocess
import sys
from contextlib import ExitStack

import pytest

from tests.support.databases import connect
from tests.support.postgres import private_postgres
from tests.support.sdk.node_project import project_on
from tests.support.server import ROOT, ServerProcess, manage, orbit_environ
from tests.support.waiting import eventually

pytestmark = [
    pytest.mark.database,
    pytest.mark.processes,
    pytest.mark.slow,
    pytest.mark.postgresql_only("reads the log of a PostgreSQL server"),
]
SECONDS = 120


@pytest.fixture
def postgres():
    with private_postgres("search_path = public") as server:
        yield server


def missing_names(postgres) -> list[str]:
    return re.findall(r"ERROR: +(.*) does not exist", (postgres.home / "server.log").read_text())


def test_servers_wait_for_the_first_migration_and_then_work(postgres, tmp_path):
    url = postgres.url.removesuffix("postgres") + "late"
    with ExitStack() as stack:

        def serve(*arguments: str) -> ServerProcess:
            server = ServerProcess(url, arguments=arguments).start(wait=False)
            stack.callback(server.stop)
            eventually(lambda: server.readiness() == 503, SECONDS, describe=server.log_tail)
            return server

        def run(name: str, *arguments: str) -> None:
            log = tmp_path / name
            command = [sys.executable, "manage.py", name, *arguments]
            output = stack.enter_context(log.open("w"))
            process = subprocess.Popen(command, env=orbit_environ(url), cwd=ROOT, stdout=output, stderr=output)
            stack.callback(stack.enter_context(process).kill)
            eventually(lambda: "run manage.py migrate" in log.read_text(), SECONDS, describe=log.read_text)

        servers = [serve()]  # It starts even before its database.
        postgres.create_database("late")
        servers.append(serve("--roles", "api"))
        run("orbit_maintain")
        run("orbit_node_gateway", "--bind", "127.0.0.1:0")
        assert [server.readiness() for server in servers] == [503, 503]

        manage(url, "migrate")

        eventually(lambda: all(server.readiness() == 200 for server in servers), SECONDS)
        database = stack.enter_context(connect(url))
        eventually(lambda: database.execute("SELECT FROM orbit_node WHERE state = 'SERVING'").rowcount == 4, SECONDS)
        listeners = "SELECT FROM pg_stat_activity WHERE application_name ^@ 'orbit listener'"
        eventually(lambda: database.execute(listeners).rowcount == 2, SECONDS)
    assert missing_names(postgres) in ([], ['relation "orbit_application"'])  # `orbit_serve` tries one write.


def test_copies_of_a_project_query_no_missing_table(postgres, tmp_path):
    with ExitStack() as stack:
        project = project_on(postgres.create_database("shop"), tmp_path, stack)
        project.manage("migrate")

        for copy in [project.start("first"), project.start("second")]:
            copy.wait_until_ready()

    assert missing_names(postgres) == []
