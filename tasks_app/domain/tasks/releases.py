"""Puts back tasks that no worker has begun: reservations, and starts whose offer was never sent."""

from __future__ import annotations

from collections.abc import Sequence

from tasks_app import faults
from tasks_app.attempt_items import Answer, Held, Result
from tasks_app.domain.tasks.rows import LockedTasks
from tasks_app.domain.tasks.transitions import Ledger
from tasks_app.states import EventType, TaskState
from tasks_app.transactions import Tx, idempotent_unit


def release(items: Sequence[Held], *, wait: bool = True) -> list[Result]:
    """Returns the tasks to their place in the queue. No attempt is counted."""
    return idempotent_unit(lambda tx: release_in(tx, items, wait=wait)) if items else []


def release_in(tx: Tx, items: Sequence[Held], *, wait: bool = True) -> list[Result]:
    """Like `release`, inside the caller's transaction."""
    tasks = LockedTasks(tx, {item.task_id for item in items}, wait=wait)
    ledger = Ledger(tx)
    results: list[Result] = []
    for item in items:
        row = tasks.rows.get(item.task_id)
        if row is None or not row.is_held_by(item, TaskState.RUNNING if item.unsent else TaskState.RESERVED):
            results.append(tasks.refusal(item))
            continue
        if item.unsent:
            ledger.also("DELETE FROM orbit_attempt WHERE attempt_id = %s", [item.attempt_id])
            canceled = row.cancel_requested_at is not None
            ledger.move(
                row,
                TaskState.CANCELED if canceled else TaskState.READY,
                event=EventType.CANCELED if canceled else EventType.RETRY_SCHEDULED,
                data={"attempt": row.attempts, "reason": "NOT_DELIVERED"},
                changes={"attempts": row.attempts - 1},
            )
        else:
            ledger.move(row, TaskState.READY)
        results.append(Result(item.attempt_id, Answer.RELEASED))
    ledger.flush()
    faults.point("release.before_commit")
    return results
