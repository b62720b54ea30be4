"""Cancels one locked task, or asks the worker that runs it to stop.

The work of an UNKNOWN task may have been done, so its cancel is only recorded. The cancel takes effect later, if the
task is about to run again.
"""

from typing import Any, Final

from tasks_app.domain.audit import Actor
from tasks_app.domain.core.ledger.transitions import Ledger
from tasks_app.domain.core.records import inquiry_rows
from tasks_app.domain.core.records.rows import TaskRow, require_revision, wrong_state
from tasks_app.runtime.hints import HintKind
from tasks_app.states import FINAL_STATES, UNFINISHED, EventType, TaskState

CANCELABLE: Final = UNFINISHED


def require_cancelable(row: TaskRow, revision: int | None) -> None:
    """Raises unless the task can be canceled at `revision`. Repeating a cancel is no error."""
    if row.replayed_as is not None and revision is not None:
        require_revision(row, revision)  # The cancel would pass on to a replay that the caller may not have seen.
    if row.state is TaskState.CANCELED or was_requested(row):
        return
    if row.state not in CANCELABLE:
        raise wrong_state(row, "cannot be canceled", f"a task that is {row.state.value} cannot be canceled")
    if revision is not None:
        require_revision(row, revision)


def was_requested(row: TaskRow) -> bool:
    return row.state in UNFINISHED and row.cancel_requested_at is not None


def add_cancel(
    ledger: Ledger, row: TaskRow, *, reason: str | None, actor: Actor, more_data: dict[str, Any] | None = None
) -> None:
    """Cancels the task at the ledger's next flush, or records the request if it is RUNNING or UNKNOWN.

    `more_data` is added to the event.
    """
    revision = row.revision  # The ledger raises the row's revision, and the audit entry needs the earlier one.
    data = {"reason": reason} if reason else None
    if more_data:
        data = (data or {}) | more_data
    requested = {"cancel_requested_at": ledger.tx.now_us}
    if row.state is TaskState.UNKNOWN:
        inquiry_rows.ask_again(ledger.tx, row)
    if row.state in (TaskState.RUNNING, TaskState.UNKNOWN):
        ledger.notify_holder(row, HintKind.CANCEL_REQUESTED, "REQUESTED")
        ledger.note(row, event=EventType.CANCEL_REQUESTED, data=data, changes=requested)
    else:
        ledger.notify_holder(row, HintKind.ATTEMPT_REVOKED, "CANCELED")
        ledger.move(row, TaskState.CANCELED, event=EventType.CANCELED, data=data)
        if row.state not in FINAL_STATES:  # The ledger has chosen UNKNOWN, as an atomic attempt may have committed.
            ledger.note(row, changes=requested)
    ledger.write_audit(actor, "task.cancel", row, revision=revision, reason=reason)
