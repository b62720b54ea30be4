"""Keeps a task from repeating work whose record was lost when the database was restored from a backup.

A marked task that must not run twice becomes UNKNOWN. One that is safe to repeat runs again. Orbit cannot know
beforehand whether it has steps or children that must not run twice, so it checks each when the task reaches it.
"""

from typing import Final

from django.db.models import Q

from tasks_app.domain.core.ledger.transitions import Ledger
from tasks_app.domain.core.records import inquiry_rows
from tasks_app.domain.core.records.rows import TaskRow
from tasks_app.instants import from_datetime
from tasks_app.models import Inquiry, Task
from tasks_app.rules.attempt_items import UNDECLARED, error_json
from tasks_app.rules.restores import RESTORED
from tasks_app.states import AttemptState, EventType, InquiryKind, RetryMode, Steps, TaskState

_MESSAGE: Final = "the database was restored from a backup, and this {} may have run after the backup was made"
# Stored errors are recognized by this message, so it must not change.
_EARLIER_DOUBT_MESSAGE: Final = (
    "the outcome was already unknown before the backup was made, and the task may also have run after it"
)
# Matches the tasks that were UNKNOWN in the backup. An error's JSON text begins with its code and message.
HAS_EARLIER_DOUBT: Final = Q(
    error_code=RESTORED, error__startswith=error_json(RESTORED, _EARLIER_DOUBT_MESSAGE).removesuffix("}")
)


def restore_error(step_details: str | None = None) -> str:
    return error_json(RESTORED, _MESSAGE.format("task" if step_details is None else "step"), step_details)


def make_unknown(ledger: Ledger, row: TaskRow, *, step_details: str | None = None) -> None:
    """Makes a marked task UNKNOWN, and opens an inquiry about whether it ran after the backup.

    `step_details` is the JSON for the error's details, and names the task's open step, if any.
    """
    if row.state is TaskState.UNKNOWN and _is_looking_for_completion_record(row):
        return  # That record is in the project's database, so it also shows whether the task ran after the backup.
    was_unknown = row.state is TaskState.UNKNOWN
    error = _error_with_earlier_doubt(row, step_details) if was_unknown else restore_error(step_details)
    data = {"attempt": row.attempts, "error_code": RESTORED}
    changes = {"error": error, "error_code": RESTORED}
    if row.state is TaskState.RUNNING:
        assert row.attempt_id is not None
        ledger.end_attempt(row.attempt_id, AttemptState.LOST, error=error)
    if was_unknown:
        ledger.note(row, event=EventType.UNKNOWN, data=data, changes=changes)
    else:
        ledger.move(row, TaskState.UNKNOWN, event=EventType.UNKNOWN, data=data, changes=changes)
    if row.steps == Steps.OPEN:
        # Only the open step's own reconcile function can decide, if it has one. UNDECLARED rules out the task's.
        inquiry_rows.open_if_declared(ledger.tx, row, UNDECLARED)
    else:
        inquiry_rows.open_inquiry(ledger.tx, row, InquiryKind.RESTORED)


def _error_with_earlier_doubt(row: TaskRow, step_details: str | None) -> str:
    """Returns the new error of a task that is UNKNOWN in the backup. Its earlier error becomes the cause.

    The task needs a new error, because an operator may have retried it after the backup.
    """
    task = Task.objects.filter(pk=row.task_id)
    earlier = task.values_list("error", flat=True).get()
    if earlier is not None and task.filter(HAS_EARLIER_DOUBT).exists():
        return earlier
    return error_json(RESTORED, _EARLIER_DOUBT_MESSAGE, step_details, cause=earlier)


def _is_looking_for_completion_record(row: TaskRow) -> bool:
    # A RESTORED inquiry looks for the record only if it has an `ending`: the state that the task gets if there is none.
    # An inquiry is open while it has a `due_at`.
    seeks_record = Q(kind=InquiryKind.ATOMIC) | Q(kind=InquiryKind.RESTORED, ending__isnull=False)
    return Inquiry.objects.filter(seeks_record, pk=row.task_id, due_at__isnull=False).exists()


def must_not_start(row: TaskRow) -> bool:
    """Whether a task that is due for its first attempt must become UNKNOWN instead.

    That is so if it is marked (`may_have_run`) and is not safe to repeat.
    """
    return row.may_have_run and row.retry_mode == RetryMode.NEVER and not row.attempts


def mark_of_replay(source: Task) -> int:
    """Returns the time of the recovery that marks a replay of `source`, or 0.

    The replay inherits the mark if its own work may have been done after the backup. If `source` ended before the
    recovery, it may have been replayed already. If it is safe to repeat, it may have run steps that the replay reaches.
    """
    if source.restored_at is None:
        return 0
    ended_before = source.finished_at is not None and source.finished_at < source.restored_at
    return from_datetime(source.restored_at) if ended_before or source.retry_mode == RetryMode.SAFE else 0
