"""The short form of `torture.py`, and that the bugs of `planted_bugs.py` can still be planted."""

import pytest

from tests.support import engine
from tests.support.fixtures import copy_schema
from tests.system.faults.database_servers import mariadb_server
from tests.system.faults.planted_bugs import misplaced
from tests.system.faults.postgres_servers import PostgresServer
from tests.system.faults.torture import Torture

TASKS = {engine.POSTGRESQL: 2_000, engine.MYSQL: 1_000}
SECONDS_MAX = 600  # The run ends as soon as it has had enough tasks and faults.


@pytest.mark.slow
@pytest.mark.serial
@pytest.mark.processes
@pytest.mark.timeout(1200)
@pytest.mark.server_only("an embedded database is not killed apart from its node")
def test_nothing_is_lost_or_doubled_whatever_is_killed_frozen_or_cut() -> None:
    chosen = engine.chosen_engine()
    with PostgresServer.running() if chosen == engine.POSTGRESQL else mariadb_server("256M") as server:
        copy_schema(server.url)
        result = Torture(server, seed=1, tasks=TASKS[chosen]).run(seconds=SECONDS_MAX)
    print(*result.lines, sep="\n")  # shown when it fails
    assert result.has_passed, result.summary()


def test_every_planted_bug_has_its_place_in_the_code() -> None:
    assert misplaced() == []
