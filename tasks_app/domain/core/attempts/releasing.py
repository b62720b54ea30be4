"""Returns a task that a worker has not run to its queue.

If a claim has started the task, but its code never ran (`ref.unsent`), the start is undone.
"""

from typing import Any

from tasks_app.databases.transactions import Tx
from tasks_app.domain.core.ledger.transitions import Ledger
from tasks_app.domain.core.records.rows import LockedTasks, TaskRow
from tasks_app.domain.workflows import waits
from tasks_app.rules.attempt_items import Answer, AttemptRef, Result
from tasks_app.states import EventType, Lane, RetryMode, Steps, TaskState

_RELEASES_BEFORE_BACKOFF = 20  # some releases are normal: drains and lowered limits cause them


def release_one(ledger: Ledger, tasks: LockedTasks, ref: AttemptRef) -> Result:
    row = tasks.rows.get(ref.task_id)
    expected_state = TaskState.RUNNING if ref.unsent else TaskState.RESERVED
    if row is None or not row.is_held_by(ref, expected_state):
        return tasks.refusal(ref)
    if ref.unsent and not _may_have_started_in_claim(row, ref):
        return tasks.refusal(ref)  # The worker has asked for this start, so the task may have run.
    if ref.unsent:
        _undo_start(ledger, row, ref.attempt_id)
    else:
        ledger.move(row, TaskState.READY, changes=_release_backoff(ledger.tx, row))
    return Result(ref.attempt_id, Answer.RELEASED)


def _may_have_started_in_claim(row: TaskRow, ref: AttemptRef) -> bool:
    return row.steps != Steps.OPEN and (row.retry_mode == RetryMode.SAFE or ref.may_be_unsafe)


def _undo_start(ledger: Ledger, row: TaskRow, attempt_id: str) -> None:
    ledger.also("DELETE FROM orbit_attempt WHERE attempt_id = %s", [attempt_id])
    data = {"attempt": row.attempts, "reason": "NOT_DELIVERED"}
    changes = {"attempts": row.attempts - 1}
    if row.cancel_requested_at is not None:
        ledger.move(row, TaskState.CANCELED, event=EventType.CANCELED, data=data, changes=changes)
    else:
        changes |= _release_backoff(ledger.tx, row)
        ledger.move(row, TaskState.READY, event=EventType.RETRY_SCHEDULED, data=data, changes=changes)


def _release_backoff(tx: Tx, row: TaskRow) -> dict[str, Any]:
    """Returns the changes that delay a task that is claimed and released repeatedly."""
    # Every claim raises the fencing token by one, from 0 or from the time of a recovery.
    unstarted_claims = row.fencing_token - (row.restored_at or 0) - row.attempts - row.yields
    excess_claims = unstarted_claims - _RELEASES_BEFORE_BACKOFF
    # `restart_interval_us` is 0 up to `IDLE_RESTARTS_FREE`.
    delay_us = waits.restart_interval_us(waits.IDLE_RESTARTS_FREE + excess_claims)
    if not delay_us:
        return {}
    return {"lane": Lane.YIELDED.value, "visible_at": tx.now_us + delay_us}
