"""Compares the guide's number of database connections with the threads that a node can have."""

import re

import pytest
import yaml

from tests.support.programs import program_source
from tests.support.server import manage
from tests.system.deploy.guide import DEPLOY, GUIDE

[ADVISED] = map(int, re.findall(r"(\d+) database connections per process", GUIDE))
# Outside pools and loops: the main thread, the listener, delivery to storage nodes, and asyncio's for start and stop.
OTHER_THREADS = 5
COUNT_THREADS = program_source(__file__, "database_connections_count_threads")


def _threads(**settings: str) -> int:
    """Builds a node with all roles for PostgreSQL, which has the most loops. It is not started and never connects."""
    arguments = ("shell", "--no-imports", "--command", COUNT_THREADS)
    done = manage(
        "postgresql://orbit@127.0.0.1/unused", *arguments, ORBIT_NOTIFY_URL="http://127.0.0.1/unused", **settings
    )
    return int(done.stdout) + OTHER_THREADS


@pytest.fixture(scope="module")
def default_threads() -> int:
    return _threads()


def test_the_advised_number_covers_every_thread_of_a_default_node(default_threads: int):
    assert OTHER_THREADS < default_threads <= ADVISED


def test_each_added_pool_thread_and_outbox_adds_one_connection_to_orbits_database(default_threads: int):
    threads = _threads(
        ORBIT_API_POOL="9", ORBIT_CONTROL_POOL="5", ORBIT_CLAIM_POOL="5", ORBIT_OUTBOXES="a/b=sqlite:///unused.sqlite3"
    )

    assert threads == default_threads + 4


def test_the_compose_database_allows_the_advised_number_for_each_service():
    services = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"]
    [allowed] = re.findall(r"--max-connections=(\d+)", " ".join(services.pop("database")["command"]))

    assert int(allowed) >= ADVISED * len(services)
