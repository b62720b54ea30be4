"""Postpones a task while another one with its unique key is stopping.

Canceling a task frees its unique key at once, but its worker needs time to stop it. Submissions and sweeps therefore
postpone the next task with that key by `RECHECK_US` at a time, so the transaction that ends the canceled task need not
wake it.
"""

from collections.abc import Collection, Iterable
from typing import Final

from tasks_app.databases import dialect
from tasks_app.databases.transactions import Tx
from tasks_app.domain.core.records.rows import TaskRow
from tasks_app.instants import US_PER_SECOND
from tasks_app.states import TaskState

RECHECK_US: Final = US_PER_SECOND // 2


def postponements(tx: Tx, tasks: Iterable[TaskRow]) -> dict[str, int]:
    """Returns when to check again each scheduled task whose first start must wait for a stopping task, by ID."""
    first_starts = {task.task_id: task for task in tasks if task.state is TaskState.SCHEDULED and not task.attempts}
    waiting = with_key_of_stopping_task(tx, first_starts)
    return {task_id: next_check_at(tx.now_us, first_starts[task_id].deadline_at) for task_id in waiting}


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
    """Returns a postponed task's next `available_at`, which must always be before its deadline."""
    return now_us + RECHECK_US if deadline_at is None else min(now_us + RECHECK_US, deadline_at - 1)
