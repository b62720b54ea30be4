"""Keeps a unique task SCHEDULED while a canceled task with its key is still running.

Canceling a task frees its unique key at once, but its worker needs time to stop it. Submissions and sweeps therefore
postpone the next task with that key by `RECHECK_US` at a time. Because that task is checked again and again, the
transaction that ends the canceled task needs no lock or statement to wake it.
"""

from collections.abc import Collection
from typing import Final

from tasks_app.databases import dialect
from tasks_app.databases.transactions import Tx
from tasks_app.instants import US_PER_SECOND

RECHECK_US: Final = US_PER_SECOND // 2


def with_key_of_stopping_task(tx: Tx, task_ids: Collection[str]) -> set[str]:
    if not task_ids:
        return set()
    select = (
        "SELECT task_id, queue_id, unique_key,"
        " (SELECT h.handler FROM orbit_handler h WHERE h.handler_ref = t.handler_ref) FROM orbit_task t"
    )
    unique = tx.rows(
        f"{select}{tx.dialect.force_primary_key()}"
        f" WHERE task_id IN ({dialect.placeholders(task_ids)}) AND unique_key IS NOT NULL",
        sorted(task_ids),
    )
    if not unique:
        return set()
    queue_ids = sorted({queue_id for _, queue_id, *_ in unique})
    stopping = tx.rows(
        f"{select}{tx.dialect.force_index('task_to_claim')} WHERE queue_id IN ({dialect.placeholders(queue_ids)})"
        " AND state = 'RUNNING' AND cancel_requested_at IS NOT NULL AND unique_key IS NOT NULL",
        queue_ids,
    )
    # A unique key applies within a queue and a handler.
    scopes = {tuple(scope) for _, *scope in stopping}
    return {task_id for task_id, *scope in unique if tuple(scope) in scopes}


def next_check_at(now_us: int, deadline_at: int | None) -> int:
    return now_us + RECHECK_US if deadline_at is None else min(now_us + RECHECK_US, deadline_at - 1)
