"""Stores the statistics that the dashboard shows."""

from collections.abc import Sequence

from tasks_app.databases.transactions import run_transaction
from tasks_app.domain.reports import throughput
from tasks_app.observability import tallies
from tasks_app.states import EventType
from tests.tasks_app.admin.world import World
from tests.tasks_app.factories import now


def record(world: World, *, minutes_ago: int, waits_ms: Sequence[int] = (), **counts: int) -> None:
    """Stores statistics without running the tasks: `record(world, minutes_ago=5, failed=2)`."""
    key, at, counted = (world.tenant.queue_id, world.ready().handler_id), now() - minutes_ago * tallies.MINUTE_US, {}
    for event, number in counts.items():
        for _ in range(number):
            tallies.count_in(counted, at, EventType(event.upper()), *key)
    for wait in waits_ms:
        tallies.count_in(counted, at, EventType.STARTED, *key, waited_us=wait * 1000)
    run_transaction(lambda tx: throughput.add(tx, counted))


def record_runs(
    world: World, name: str, runs_ms: Sequence[int], *, minutes_ago: int = 0, version: str = "1", **counts: int
) -> None:
    """Stores the statistics of one task function."""
    key = (world.tenant.queue_id, world.ready(handler=name, handler_version=version).handler_id)
    at, counted = now() - minutes_ago * tallies.MINUTE_US, {}
    for event, number in counts.items():
        for _ in range(number):
            tallies.count_in(counted, at, EventType(event.upper()), *key)
    for ran_ms in runs_ms:
        tallies.count_in(counted, at, EventType.SUCCEEDED, *key, ran_ms * 1000)
    run_transaction(lambda tx: throughput.add(tx, counted))
