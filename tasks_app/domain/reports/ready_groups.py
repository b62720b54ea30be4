"""Lists the groups of a queue's READY tasks in the claim index, so that a report can read the front of each."""

from collections.abc import Iterator, Sequence

from tasks_app.databases.transactions import Tx


def ready_groups(tx: Tx, queue_id: str) -> Iterator[tuple[int, int, int]]:
    """Yields each (lane, handler_ref, tier). It skips through the index, so a backlog adds no cost."""

    def first(condition: str, *params: int) -> Sequence[int] | None:
        return tx.row(
            f"SELECT lane, handler_ref, tier FROM {ready_tasks_sql(tx)} AND {condition}"
            " ORDER BY lane, handler_ref, tier LIMIT 1",
            [queue_id, *params],
        )

    row = first("1 = 1")
    while row is not None:
        lane, handler_ref, tier = row
        yield lane, handler_ref, tier
        row = (
            first("lane = %s AND handler_ref = %s AND tier > %s", lane, handler_ref, tier)
            or first("lane = %s AND handler_ref > %s", lane, handler_ref)
            or first("lane > %s", lane)
        )


def ready_tasks_sql(tx: Tx) -> str:
    return f"orbit_task{tx.dialect.force_index('task_to_claim')} WHERE queue_id = %s AND state = 'READY'"
