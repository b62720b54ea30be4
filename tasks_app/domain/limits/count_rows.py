"""Locks and writes the rows in which tasks are counted: those of queues, count parts and applications."""

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from tasks_app.databases.dialect import Query, placeholders
from tasks_app.databases.transactions import Tx


class Counts(NamedTuple):
    unfinished: int = 0
    running: int = 0

    def plus(self, unfinished: int, running: int) -> Counts:
        return Counts(self.unfinished + unfinished, self.running + running)


class LockedQueue(NamedTuple):
    """The `stored` counts do not include the parts."""

    application_id: str
    has_parts: bool
    stored: Counts


LockedQueues = Mapping[str, LockedQueue]


class LockedPart(NamedTuple):
    part_ref: int
    queue_id: str
    unfinished: int
    running: int


def lock_queues(tx: Tx, queue_ids: Collection[str], *, skip_locked: bool = False) -> dict[str, LockedQueue]:
    if not queue_ids:
        return {}
    rows = tx.rows(
        "SELECT queue_id, application_id, parts_folded_at, unfinished, running"
        f" FROM orbit_queue{tx.dialect.force_primary_key()} WHERE queue_id IN ({placeholders(queue_ids)})"
        f" ORDER BY queue_id{tx.dialect.for_update(skip_locked=skip_locked)}",
        sorted(queue_ids),
    )
    return {
        queue_id: LockedQueue(application_id, has_parts=folded_at is not None, stored=Counts(*counts))
        for queue_id, application_id, folded_at, *counts in rows
    }


def with_parts(queues: LockedQueues) -> dict[str, LockedQueue]:
    return {queue_id: queue for queue_id, queue in queues.items() if queue.has_parts}


def lock_parts_query(tx: Tx, queue_ids: Collection[str], *, skip_locked: bool = False) -> Query:
    return (
        "SELECT part_ref, queue_id, unfinished, running"
        f" FROM orbit_count_part{tx.dialect.force_unique_index('count_part_unique')}"
        f" WHERE queue_id IN ({placeholders(queue_ids)})"
        f" ORDER BY queue_id, writer{tx.dialect.for_update(skip_locked=skip_locked)}",
        list(queue_ids),
    )


def lock_applications_query(tx: Tx, queues: LockedQueues) -> Query:
    application_ids = sorted({queue.application_id for queue in queues.values()})
    return (
        f"SELECT 1 FROM orbit_application{tx.dialect.force_primary_key()}"
        f" WHERE application_id IN ({placeholders(application_ids)}) ORDER BY application_id{tx.dialect.for_update()}",
        application_ids,
    )


def totals_by_queue(queues: LockedQueues, parts: Sequence[LockedPart]) -> dict[str, Counts]:
    totals = {queue_id: queue.stored for queue_id, queue in queues.items()}
    for part in parts:
        totals[part.queue_id] = totals[part.queue_id].plus(part.unfinished, part.running)
    return totals


def store_statements(
    tx: Tx, queues: LockedQueues, totals: Mapping[str, Counts], *, folded_at: int | None
) -> list[Query]:
    """Sets the queues' counts and adjusts their applications'. `folded_at=None` marks them as having no parts."""
    application_changes: dict[str, Counts] = {}
    for queue_id, total in totals.items():
        application_id, _, stored = queues[queue_id]
        change = total.unfinished - stored.unfinished, total.running - stored.running
        application_changes[application_id] = application_changes.get(application_id, Counts()).plus(*change)
    columns = [{**total._asdict(), "parts_folded_at": folded_at} for total in totals.values()]
    add_sql = (
        "UPDATE orbit_application SET unfinished = GREATEST(0, unfinished + %s), running = GREATEST(0, running + %s)"
        " WHERE application_id = %s"
    )
    additions = [(add_sql, [*change, application_id]) for application_id, change in application_changes.items()]
    return [tx.dialect.update_by_id("orbit_queue", "queue_id", list(totals), columns), *additions]
