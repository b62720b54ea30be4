"""Cancels a task, or asks the worker that runs it to stop."""

from typing import Any, Final

from tasks_app.databases.transactions import Tx, run_idempotent_transaction
from tasks_app.domain.audit import Actor
from tasks_app.domain.tasks.inquiry_rows import is_being_canceled
from tasks_app.domain.tasks.rows import TaskRow, lock_own, require_revision, wrong_state
from tasks_app.domain.tasks.transitions import Ledger
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.runtime.hints import HintKind
from tasks_app.states import UNFINISHED, EventType, TaskState

CANCELABLE: Final = UNFINISHED - {TaskState.UNKNOWN}


def cancel(principal: Principal, task_id: str, *, revision: int, reason: str | None, actor: Actor) -> TaskRow:
    """Cancels a task that has not started, or asks a running one to stop. Idempotent.

    Raises NotFound, PermissionDenied, FailedPrecondition (UNKNOWN or ended; checked first) and RevisionConflict.
    """
    return run_idempotent_transaction(
        lambda tx: cancel_locked(tx, lock_own(tx, principal, task_id), revision=revision, reason=reason, actor=actor)
    )


def cancel_locked(tx: Tx, row: TaskRow, *, revision: int, reason: str | None, actor: Actor) -> TaskRow:
    ledger = Ledger(tx)
    add_cancel(ledger, row, revision=revision, reason=reason, actor=actor)
    ledger.flush()
    return row


def add_cancel(
    ledger: Ledger,
    row: TaskRow,
    *,
    revision: int,
    reason: str | None,
    actor: Actor,
    request_data: dict[str, Any] | None = None,
) -> None:
    """Cancels a locked task with the ledger's next flush. `request_data` is added to the event of a running task."""
    if row.state is TaskState.CANCELED or (row.state is TaskState.RUNNING and row.cancel_requested_at is not None):
        return
    if row.state is TaskState.UNKNOWN:
        if is_being_canceled(row):
            return
        raise wrong_state(row, "cannot be canceled", "a task that is UNKNOWN cannot be canceled; reconcile it instead")
    if row.state in (TaskState.SUCCEEDED, TaskState.FAILED, TaskState.EXPIRED):
        raise wrong_state(row, "cannot be canceled", f"a task that is {row.state.value} cannot be canceled")
    require_revision(row, revision)
    data = {"reason": reason} if reason else None
    if row.state is TaskState.RUNNING:
        ledger.notify_holder(row, HintKind.CANCEL_REQUESTED, "REQUESTED")
        if request_data:
            data = (data or {}) | request_data
        ledger.note(row, event=EventType.CANCEL_REQUESTED, data=data, changes={"cancel_requested_at": ledger.tx.now_us})
    else:
        ledger.notify_holder(row, HintKind.ATTEMPT_REVOKED, "CANCELED")
        ledger.move(row, TaskState.CANCELED, event=EventType.CANCELED, data=data)
    ledger.write_audit(actor, "task.cancel", row, revision=revision, reason=reason)
