"""Cancels one locked task, or asks the worker that runs it to stop.

Callers decide which tasks to cancel, and in which order. Descendants are left to `workflows/trees.py`.
"""

from typing import Any, Final

from tasks_app.domain.audit import Actor
from tasks_app.domain.tasks.ledger.transitions import Ledger
from tasks_app.domain.tasks.records.inquiry_rows import is_being_canceled
from tasks_app.domain.tasks.records.rows import TaskRow, require_revision, wrong_state
from tasks_app.runtime.hints import HintKind
from tasks_app.states import UNFINISHED, EventType, TaskState

CANCELABLE: Final = UNFINISHED - {TaskState.UNKNOWN}


def require_cancelable(row: TaskRow, revision: int | None) -> None:
    """Checks that a task can be canceled and has this revision. A task that is already being canceled passes.

    Raises FailedPrecondition if it is UNKNOWN or has ended in another way, and RevisionConflict.
    """
    was_asked_to_stop = row.state is TaskState.RUNNING and row.cancel_requested_at is not None
    # `is_being_canceled` is true for an UNKNOWN task whose earlier cancel waits for a worker's answer to an inquiry.
    if row.state is TaskState.CANCELED or was_asked_to_stop or is_being_canceled(row):
        return
    if row.state is TaskState.UNKNOWN:
        raise wrong_state(row, "cannot be canceled", "a task that is UNKNOWN cannot be canceled; reconcile it instead")
    if row.state not in CANCELABLE:
        raise wrong_state(row, "cannot be canceled", f"a task that is {row.state.value} cannot be canceled")
    if revision is not None:
        require_revision(row, revision)


def add_cancel(
    ledger: Ledger, row: TaskRow, *, reason: str | None, actor: Actor, request_data: dict[str, Any] | None = None
) -> None:
    """Cancels a cancelable task with the ledger's next flush, or asks its worker to stop if it is running.

    `request_data` is added to the CANCEL_REQUESTED event of a running task.
    """
    revision = row.revision  # The ledger raises the row's revision, and the audit entry needs the earlier one.
    data = {"reason": reason} if reason else None
    if row.state is TaskState.RUNNING:
        # `notify_holder` tells the worker session that has the task, if there is one, after the commit.
        ledger.notify_holder(row, HintKind.CANCEL_REQUESTED, "REQUESTED")
        if request_data:
            data = (data or {}) | request_data
        ledger.note(row, event=EventType.CANCEL_REQUESTED, data=data, changes={"cancel_requested_at": ledger.tx.now_us})
    else:
        ledger.notify_holder(row, HintKind.ATTEMPT_REVOKED, "CANCELED")
        ledger.move(row, TaskState.CANCELED, event=EventType.CANCELED, data=data)
    ledger.write_audit(actor, "task.cancel", row, revision=revision, reason=reason)
