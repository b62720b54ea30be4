"""Opens, delays and closes the inquiry of a locked task. An inquiry is open while it has a `due_at`.

It asks whether the task (TASK) or its open step (STEP) took effect, whether its transaction committed (ATOMIC), or
whether it ran before a restore (RESTORED). Its `ending` is the final state that the task gets if the answer is no.
"""

from collections.abc import Collection
from functools import cached_property
from typing import NamedTuple

from django.conf import settings

from tasks_app.databases.dialect import Query, placeholders
from tasks_app.databases.transactions import Tx
from tasks_app.domain.core.records.rows import TaskRow
from tasks_app.instants import US_PER_MS, from_datetime
from tasks_app.models import Attempt, Inquiry, Step
from tasks_app.rules.attempt_items import UNDECLARED, AttemptRef, Declaration, Starter
from tasks_app.states import AttemptState, InquiryKind, RetryMode, Steps, StepState, TaskState


def open_inquiry(
    tx: Tx,
    row: TaskRow,
    kind: InquiryKind,
    *,
    after_ms: int = 0,
    step: str | None = None,
    ending: TaskState | None = None,
) -> None:
    """Opens an inquiry that is due at once. The model `Inquiry` describes the columns.

    It replaces an earlier inquiry, but keeps the count of how often inquiries have restarted the task.

    `after_ms` is how long the attempt's calls to other systems may take to arrive.
    """
    columns = {
        "queue_id": row.queue_id,
        "handler_ref": row.handler_ref,
        "kind": kind.value,
        "step": step,
        "ending": None if ending is None else ending.value,
        "after_ms": after_ms,
        "asks": 0,
        # The attempt counts as running for half a lease. If it does still run, its worker renews within that time.
        "runs_until": tx.now_us + settings.ORBIT.lease_ms * US_PER_MS // 2,
        **dict.fromkeys(("opened_at", "heard_at", "due_at"), tx.now_us),
        **dict.fromkeys(("asked_at", "finding", "message", "answered_at")),
    }
    if not Inquiry.objects.filter(pk=row.task_id).update(**columns):
        Inquiry.objects.create(task_id=row.task_id, **columns)


class _RunningAttempt(NamedTuple):
    declaration: Declaration
    has_stopped: bool


class Declarations:
    """What the workers of locked RUNNING tasks declared about their attempts. The first use reads them all."""

    def __init__(self, tx: Tx, rows: Collection[TaskRow]) -> None:
        self._tx = tx
        self._rows = rows

    def of(self, row: TaskRow) -> Declaration:
        """A task with an open step counts as neither atomic nor reconcilable."""
        attempt = self._by_attempt.get(row.attempt_id)
        return UNDECLARED if attempt is None or row.steps == Steps.OPEN else attempt.declaration

    def has_stopped(self, row: TaskRow) -> bool:
        """Whether the worker has reported that its shutdown ended the attempt."""
        attempt = self._by_attempt.get(row.attempt_id)
        return attempt is not None and attempt.has_stopped

    @cached_property
    def _by_attempt(self) -> dict[str | None, _RunningAttempt]:
        attempt_ids = [row.attempt_id for row in self._rows if row.state is TaskState.RUNNING]
        table = f"orbit_attempt{self._tx.dialect.force_primary_key()}"
        found = self._tx.rows(
            f"SELECT attempt_id, is_atomic, reconcile_after_ms, stopped_at FROM {table}"
            f" WHERE attempt_id IN ({placeholders(attempt_ids)})",
            attempt_ids,
        )
        return {
            attempt_id: _RunningAttempt(Declaration(bool(is_atomic), after_ms), has_stopped=stopped_at is not None)
            for attempt_id, is_atomic, after_ms, stopped_at in found
        }


def is_needed_before_start(row: TaskRow, starter: Starter) -> bool:
    """Whether a worker must check the task's outcome before it starts, because it may have run before a restore.

    The recovery lets a SAFE task run again, because the server learns of a reconcile function only from the worker
    that starts it. An inquiry that was opened after the recovery has already made the check.
    """
    was_taken_for_safe = row.may_have_run and row.retry_mode == RetryMode.SAFE
    if not was_taken_for_safe or not starter.reconciles(row.handler_ref):
        return False
    return not Inquiry.objects.filter(pk=row.task_id, opened_at__gte=row.restored_at).exists()


def open_if_declared(tx: Tx, row: TaskRow, declared: Declaration) -> None:
    """Opens an inquiry if the task, or its open step, has a reconcile function."""
    if declared.reconcile_after_ms is not None:
        open_inquiry(tx, row, InquiryKind.TASK, after_ms=declared.reconcile_after_ms)
    elif row.steps == Steps.OPEN:
        step = Step.objects.filter(task_id=row.task_id, state=StepState.OPEN).order_by("number").first()
        if step is not None and step.reconcile_after_ms is not None:
            open_inquiry(tx, row, InquiryKind.STEP, after_ms=step.reconcile_after_ms, step=step.name)


def kind_before_ending(row: TaskRow, *, is_being_lost: bool) -> InquiryKind | None:
    """Returns the kind of inquiry that must precede an unsuccessful ending, if atomic work may have committed.

    `is_being_lost` says that this transaction records the running attempt's loss.
    """
    if _may_have_committed(row, is_being_lost=is_being_lost):
        return InquiryKind.ATOMIC
    # Any other doubt comes from a restore. It does not concern a task with recorded or open steps, because such a task
    # is never atomic.
    if row.restored_at is None or row.steps >= Steps.RECORDED:
        return None
    # A restore may have erased an atomic attempt that committed. If the last known attempt was not atomic but ran
    # before the restore, the handler may have become atomic since. The kind RESTORED leaves that question to a worker.
    last = Attempt.objects.filter(task_id=row.task_id, number=row.attempts).first()
    if last is not None and last.is_atomic:
        return InquiryKind.ATOMIC
    has_run_since_restore = last is not None and from_datetime(last.started_at) >= row.restored_at
    return None if has_run_since_restore else InquiryKind.RESTORED


def _may_have_committed(row: TaskRow, *, is_being_lost: bool) -> bool:
    # The task's count of `losses` cannot replace this query: a wait resets it, and an orderly stop does not add to it.
    ended_attempts = row.attempts - 1 if row.state is TaskState.RUNNING else row.attempts
    if not (is_being_lost or ended_attempts):
        return False
    doubtful = [AttemptState.LOST, AttemptState.UNKNOWN]
    if is_being_lost:
        doubtful.append(AttemptState.RUNNING)
    return Attempt.objects.filter(task_id=row.task_id, is_atomic=True, state__in=doubtful).exists()


def is_being_canceled(row: TaskRow) -> bool:
    """Whether the task is UNKNOWN only until an inquiry shows that it can be canceled."""
    if row.state is not TaskState.UNKNOWN:
        return False
    return Inquiry.objects.filter(pk=row.task_id, ending=TaskState.CANCELED, due_at__isnull=False).exists()


def is_commit_in_question(row: TaskRow) -> bool:
    if row.state is not TaskState.UNKNOWN:
        return False
    return Inquiry.objects.filter(pk=row.task_id, kind=InquiryKind.ATOMIC, due_at__isnull=False).exists()


def ask_again(tx: Tx, row: TaskRow) -> None:
    """Makes an inquiry that was already asked due again, because a cancel voids any answer on its way."""
    Inquiry.objects.filter(pk=row.task_id, asked_at__isnull=False).update(due_at=tx.now_us)


def restart_wait(tx: Tx, row: TaskRow | None, ref: AttemptRef, *, is_running: bool = False) -> None:
    """Restarts the wait of an UNKNOWN task's inquiry, because a message has arrived from one of its ended attempts.

    That attempt's last request to another system may still be on its way, so "not done" is not trusted until some time
    after `heard_at`. With `is_running`, the attempt also counts as running for another lease.
    """
    if row is not None and row.state is TaskState.UNKNOWN and row.namespace_id == ref.namespace_id:
        running = {"runs_until": tx.now_us + settings.ORBIT.lease_ms * US_PER_MS} if is_running else {}
        Inquiry.objects.filter(pk=row.task_id).update(heard_at=tx.now_us, **running)


def close_statement(tx: Tx, task_ids: Collection[str]) -> Query:
    return (
        f"UPDATE orbit_inquiry{tx.dialect.force_primary_key()} SET due_at = NULL, asked_at = NULL"
        f" WHERE task_id IN ({placeholders(task_ids)})",
        sorted(task_ids),
    )
