"""Finds which of many queues have tasks ready to be claimed.

The answer authorises nothing: a queue that is named may still have nothing for a given worker.
"""

from __future__ import annotations

from collections.abc import Collection

from tasks_app import dialect
from tasks_app.states import Lane, TaskState
from tasks_app.transactions import reading


def with_work(queue_ids: Collection[str]) -> list[str]:
    """Those of the queues that are not paused or full and have a task that a claim could see: one seek a queue."""
    wanted = sorted(queue_ids)
    if not wanted:
        return []
    with reading() as tx:
        index = dialect.force_index(tx.connection, "task_to_claim")
        # A scalar subquery: as an EXISTS it may be turned into a join that reads the whole line.
        in_line = " OR ".join(
            f"(SELECT 1 FROM orbit_task{index} WHERE queue_id = q.queue_id AND state = %s AND lane = %s LIMIT 1) = 1"
            for _ in (Lane.OPEN, Lane.KEYED)
        )
        rows = tx.rows(
            "SELECT q.queue_id FROM orbit_queue q JOIN orbit_application a ON a.application_id = q.application_id"
            f" WHERE q.queue_id IN ({dialect.placeholders(wanted)}) AND NOT q.paused"
            " AND (q.max_running IS NULL OR q.running < q.max_running)"
            f" AND (a.max_running IS NULL OR a.running < a.max_running) AND ({in_line})",
            [*wanted, TaskState.READY.value, Lane.OPEN.value, TaskState.READY.value, Lane.KEYED.value],
        )
    return [queue_id for (queue_id,) in rows]
