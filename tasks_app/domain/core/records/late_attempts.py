"""Tracks late attempts, so that a retry or a replay can wait until their code has stopped.

The worker keeps renewing a late attempt. Each renewal is refused, but shows that the attempt still runs: it is
*reported* for another lease period. That ends when the worker sends the outcome.

Claims wait for late attempts in two cases:

- The task has a sequence, or a resource, unique or debounce key, so its runs must not overlap.
- It is a *plain* Celery task, one that is not safe to repeat. Unlike other late attempts, which must stop at once, it
  may continue if nothing would repeat or reconcile its work.
"""

from collections.abc import Collection, Mapping, Sequence
from datetime import timedelta
from itertools import batched

from django.conf import settings
from django.db.models import F

from tasks_app.contract import celery_calls
from tasks_app.databases.dialect import Query
from tasks_app.databases.index_hints import with_ids
from tasks_app.databases.transactions import Tx, database_now_us
from tasks_app.domain.core.records.rows import TaskRow
from tasks_app.instants import US_PER_MS, to_datetime
from tasks_app.models import Attempt, Handler, Inquiry
from tasks_app.rules.attempt_items import AttemptRef
from tasks_app.states import WAITING, AttemptState, RetryMode, TaskState

_LARGE_COLUMNS = ("result", "error", "late_report")
_TASKS_PER_READ = 1000


def note_renewals(tx: Tx, rows: Mapping[str, TaskRow], refused: Sequence[AttemptRef]) -> set[str]:
    """Records that attempts whose renewals were refused still run. Returns the IDs of those that may continue."""
    task_by_attempt: dict[str, TaskRow] = {}
    for ref in refused:
        row = rows.get(ref.task_id)
        if row is not None and _is_newest_attempt(ref, row) and _follows_late_attempts(row):
            task_by_attempt[ref.attempt_id] = row
    if not task_by_attempt:
        return set()

    running = [
        attempt
        for attempt in with_ids(Attempt, task_by_attempt).defer(*_LARGE_COLUMNS)
        if attempt.fencing_token == task_by_attempt[attempt.pk].fencing_token and not _has_ended(attempt)
    ]
    if not running:
        return set()
    lease_end = tx.now_us + settings.ORBIT.lease_ms * US_PER_MS
    Attempt.objects.filter(pk__in=[attempt.pk for attempt in running]).update(runs_until=lease_end)

    not_reconciled = [task_by_attempt[attempt.pk] for attempt in running if not _can_be_reconciled(attempt)]
    celery_tasks = _plain_celery_tasks(not_reconciled)
    not_repeated = {row.task_id for row in celery_tasks if row.state not in WAITING and row.replayed_as is None}
    return {attempt.pk for attempt in running if attempt.task_id in not_repeated}


def _is_newest_attempt(ref: AttemptRef, task: TaskRow) -> bool:
    return task.namespace_id == ref.namespace_id and task.fencing_token == ref.fencing_token


def _follows_late_attempts(task: TaskRow) -> bool:
    """Whether something may have to wait for the task's late attempts.

    `keeps_place` is true of a task with a key, a sequence or a near deadline. It stays RUNNING past its time limit, for
    as long as its code runs.
    """
    return task.retry_mode != RetryMode.SAFE or task.state is TaskState.UNKNOWN or task.keeps_place


def ended_statement(attempt_id: str) -> Query:
    """Records a worker's message that the code has stopped without an outcome. A delayed renewal cannot undo that."""
    return "UPDATE orbit_attempt SET has_ended = TRUE WHERE attempt_id = %s", [attempt_id]


def waiting_for_earlier_run(tx: Tx, tasks: Sequence[TaskRow]) -> set[str]:
    """Returns the IDs of the tasks that must not start yet, because an earlier run of their work may still go on.

    For a retry, that run is the task's own lost attempt. For a replay, it is the lost attempt of the original.
    """
    repeated = [task for task in tasks if task.losses or task.replayed_from]
    exclusive = [task for task in repeated if task.excludes_others]
    return _with_unfinished_celery_run(tx, _plain_celery_tasks(repeated)) | with_reported_run(tx, exclusive)


def with_reported_run(tx: Tx, tasks: Collection[TaskRow]) -> set[str]:
    by_last_run = _by_last_run([task for task in tasks if task.losses or task.replayed_from])
    reported = [attempt for attempt in _last_if_lost(by_last_run) if is_still_reported(attempt, tx.now_us)]
    return {by_last_run[attempt.task_id].task_id for attempt in reported}


def _by_last_run(tasks: Sequence[TaskRow]) -> dict[str, TaskRow]:
    """Keys each task by the one that last ran its work: the original for a replay that has not started, or itself."""
    by_last_run = {}
    for task in tasks:
        if task.replayed_from and not task.attempts:
            by_last_run[task.replayed_from] = task
        else:
            by_last_run[task.task_id] = task
    return by_last_run


def _with_unfinished_celery_run(tx: Tx, tasks: Sequence[TaskRow]) -> set[str]:
    """Returns the tasks whose lost attempt may still run, as a plain Celery task's does even without a lease.

    After an outage, a task can be retried or replayed before its worker has reconnected. So without a renewal, the
    attempt is assumed to run for one more lease period.
    """
    if not tasks:
        return set()
    by_last_run = _by_last_run(tasks)
    now = to_datetime(tx.now_us)
    lease = timedelta(milliseconds=settings.ORBIT.lease_ms)
    must_wait = set()
    for attempt in _last_if_lost(by_last_run):
        if _has_ended(attempt) or _can_be_reconciled(attempt):
            continue
        lost_at = attempt.finished_at or now
        may_run_until = attempt.runs_until or lost_at + lease
        if now < may_run_until:
            must_wait.add(by_last_run[attempt.task_id].task_id)
    return must_wait


def reporting_workers(task_ids: Collection[str]) -> dict[str, str]:
    """Maps each task whose last attempt is reported as running to the name of its worker."""
    without_outcome = _last_in(task_ids, [AttemptState.LOST, AttemptState.RUNNING])
    renewed = [attempt for attempt in without_outcome if attempt.runs_until is not None]
    now_us = database_now_us() if renewed else 0
    return {attempt.task_id: attempt.worker_name for attempt in renewed if is_still_reported(attempt, now_us)}


def may_still_act(task_ids: Collection[str]) -> set[str]:
    if not task_ids:
        return set()
    inquiries = with_ids(Inquiry, task_ids).filter(due_at__isnull=False, task__state=TaskState.UNKNOWN)
    return {*inquiries.values_list("pk", flat=True), *reporting_workers(task_ids)}


def is_still_reported(attempt: Attempt, now_us: int) -> bool:
    return attempt.runs_until is not None and attempt.runs_until > to_datetime(now_us) and not _has_ended(attempt)


def _last_if_lost(task_ids: Collection[str]) -> list[Attempt]:
    return _last_in(task_ids, [AttemptState.LOST])


def _last_in(task_ids: Collection[str], states: Sequence[AttemptState]) -> list[Attempt]:
    if not task_ids:  # Every claim asks, and even building the query takes long.
        return []
    last = Attempt.objects.filter(number=F("task__attempts"), state__in=states).defer(*_LARGE_COLUMNS)
    batches = batched(task_ids, _TASKS_PER_READ, strict=False)
    return [attempt for batch in batches for attempt in last.filter(task_id__in=batch)]


def _has_ended(attempt: Attempt) -> bool:
    has_report = attempt.report_digest is not None or attempt.late_report_at is not None  # a report of its outcome
    return has_report or bool(attempt.has_ended)


def _can_be_reconciled(attempt: Attempt) -> bool:
    return attempt.is_atomic or attempt.reconcile_after_ms is not None


def _plain_celery_tasks(tasks: Sequence[TaskRow]) -> list[TaskRow]:
    """After a lost lease, these tasks become UNKNOWN, and run again only if they are reconciled or replayed."""
    unsafe = [task for task in tasks if task.retry_mode != RetryMode.SAFE]
    if not unsafe:
        return []
    handlers = Handler.objects.filter(pk__in={task.handler_ref for task in unsafe})
    of_celery = set(handlers.filter(handler_version=celery_calls.VERSION).values_list("pk", flat=True))
    return [task for task in unsafe if task.handler_ref in of_celery]
