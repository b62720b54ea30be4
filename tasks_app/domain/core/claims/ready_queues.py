"""Tells whether queues have work, at less cost than a claim. Nothing here locks or changes a row."""

from collections.abc import Collection, Sequence

from tasks_app.databases import dialect
from tasks_app.databases.transactions import reading
from tasks_app.domain.core.claims import index_bookmarks
from tasks_app.domain.limits.queue_limits import HAS_FREE_PERMIT_SQL
from tasks_app.states import Lane

_CLAIMABLE_LANES = (Lane.OPEN, Lane.KEYED)


def has_ready_tasks(queue_ids: Sequence[str]) -> bool:
    """Whether one of the queues may have a ready task.

    Limits are ignored, so that a claim runs and finds out whether one applies. Nothing else reports that.
    """
    # Bookmarks answer without passing the index's dead rows.
    bookmarks = index_bookmarks.current()
    if bookmarks is not None:
        return any(map(bookmarks.may_have_tasks, queue_ids))
    with reading() as tx:
        first_task = (
            f"SELECT 1 FROM orbit_task{tx.dialect.force_index('task_to_claim')}"
            " WHERE queue_id = q.queue_id AND state = 'READY' LIMIT 1"
        )
        queues = f"SELECT 1 FROM orbit_queue q WHERE q.queue_id IN ({dialect.placeholders(queue_ids)})"
        return bool(tx.rows(f"{queues} AND ({first_task}) = 1 LIMIT 1", list(queue_ids)))


def queues_with_work(queue_ids: Collection[str]) -> list[str]:
    """Returns the queues that are neither paused nor full, and may have a claimable task."""
    bookmarks = index_bookmarks.current()
    ids_to_check = sorted(queue_ids)
    if bookmarks is not None:
        ids_to_check = [queue_id for queue_id in ids_to_check if bookmarks.may_have_tasks(queue_id)]
    if not ids_to_check:
        return []
    with reading() as tx:
        index = tx.dialect.force_index("task_to_claim")
        # A scalar subquery: as an EXISTS it may be turned into a join that reads the whole queue.
        has_work = " OR ".join(
            f"(SELECT 1 FROM orbit_task{index} WHERE queue_id = q.queue_id AND state = 'READY' AND lane = {lane.value}"
            " LIMIT 1) = 1"
            for lane in _CLAIMABLE_LANES
        )
        sql = (
            "SELECT q.queue_id FROM orbit_queue q JOIN orbit_application a ON a.application_id = q.application_id"
            f" WHERE q.queue_id IN ({dialect.placeholders(ids_to_check)}) AND {HAS_FREE_PERMIT_SQL}"
        )
        if bookmarks is None:
            sql += f" AND ({has_work})"
        rows = tx.rows(sql, ids_to_check)
    return [queue_id for (queue_id,) in rows]
