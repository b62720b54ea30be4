"""Simulates a network and a slower disk between a project and its database."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from bench.compare import servers
from bench.compare.databases import PostgreSQL
from bench.compare.deployment import Deployment
from bench.compare.workloads import COMMIT_MS, ROUND_TRIP_MS


@contextmanager
def on_separate_machines(project: Deployment) -> Iterator[None]:
    """Give the producers one delaying proxy, and the workers that start in the block another.

    Orbit's local wake-up is addressed by the database's port, so it does not reach these workers.
    """
    database = project.database
    delays = (ROUND_TRIP_MS, 0 if isinstance(database, PostgreSQL) else COMMIT_MS)
    with ExitStack() as stack:
        producer_port, _ = stack.enter_context(servers.delay_proxy(database.port, project.log, *delays))
        worker_port, _ = stack.enter_context(servers.delay_proxy(database.port, project.log, *delays))
        project.use_ports(producer_port, worker_port)
        stack.callback(project.use_ports, database.port, database.port)
        if isinstance(database, PostgreSQL):
            database.delay_flushes(COMMIT_MS)
            stack.callback(database.delay_flushes, 0)
        yield
