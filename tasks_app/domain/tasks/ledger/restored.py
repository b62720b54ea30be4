"""Keeps a task that may have run before a restore from repeating work that must not be done twice.

Orbit cannot tell beforehand whether a task that is safe to repeat has once steps or unsafe children. So it lets the
task run, and asks about each of them when the task reaches it.
"""

from typing import Final

from django.db.models import Q

from tasks_app.domain.tasks.ledger.transitions import Ledger
from tasks_app.domain.tasks.records import inquiry_rows
from tasks_app.domain.tasks.records.rows import TaskRow
from tasks_app.instants import from_datetime
from tasks_app.models import Inquiry, Task
from tasks_app.rules.attempt_items import UNDECLARED, error_json
from tasks_app.rules.restores import RESTORED, may_have_run
from tasks_app.states import AttemptState, EventType, InquiryKind, RetryMode, Steps, TaskState

_MESSAGE: Final = "the database was restored from a backup, and this {} may have run after the backup was made"


def make_unknown(ledger: Ledger, row: TaskRow, *, step_details: str | None = None) -> None:
    """`row` is a locked, unfinished task. `step_details` describes its open step, if it has one."""
    seeks_record = Q(kind=InquiryKind.ATOMIC) | Q(kind=InquiryKind.RESTORED, ending__isnull=False)
    lookup = Inquiry.objects.filter(seeks_record, pk=row.task_id, due_at__isnull=False)
    if row.state is TaskState.UNKNOWN and lookup.exists():
        return  # Its completion record also answers for the time after the backup.
    error = error_json(RESTORED, _MESSAGE.format("task" if step_details is None else "step"), step_details)
    data, changes = {"attempt": row.attempts, "error_code": RESTORED}, {"error": error, "error_code": RESTORED}
    if row.state is TaskState.RUNNING:
        assert row.attempt_id is not None
        ledger.end_attempt(row.attempt_id, AttemptState.LOST)
    if row.state is TaskState.UNKNOWN:  # An operator may have retried it.
        ledger.note(row, event=EventType.UNKNOWN, data=data, changes=changes)
    else:
        ledger.move(row, TaskState.UNKNOWN, event=EventType.UNKNOWN, data=data, changes=changes)
    if row.steps == Steps.OPEN:
        inquiry_rows.open_if_declared(ledger.tx, row, UNDECLARED)
    else:
        inquiry_rows.open_inquiry(ledger.tx, row, InquiryKind.RESTORED)


def must_not_start(row: TaskRow) -> bool:
    """Whether a task that has just become due needs a decision first."""
    return may_have_run(row.fencing_token) and row.retry_mode == RetryMode.NEVER and not row.attempts


def token_of_replay(source: Task) -> int:
    """A task that ended before the recovery may have been replayed already. Later steps of a workflow may have run."""
    ended_before = source.finished_at is not None and from_datetime(source.finished_at) < source.fencing_token
    is_in_doubt = may_have_run(source.fencing_token) and (ended_before or source.retry_mode == RetryMode.SAFE)
    return int(source.fencing_token) if is_in_doubt else 0
