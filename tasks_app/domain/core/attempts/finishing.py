"""Ends an attempt, when its worker reports an outcome or its lease expires.

A `Ruling` has the next states of the attempt and the task. It may have an error code of Orbit's own, which the task can
store in place of the worker's error. For example, a task that times out stores the worker's exception if it is retried,
and ATTEMPT_TIMEOUT if it fails.

A *shutdown report* says that a drain has ended an attempt. A statement or request that the attempt had sent may still
be running elsewhere, so the task stays RUNNING for one more lease, and keeps its resource, unique, debounce and
sequence keys. The report is stored meanwhile (`has_stopped`), and applied when that lease expires. Such an end is no
loss (`ends_with_drain`), and if the attempt has completed a step (`has_made_progress`), it is uncounted.

A wait is the other kind of uncounted attempt. Each kind raises `max_attempts` once, when the attempt ends: a drain in
`_end_or_retry`, and a wait in `waits.suspend`. Later rulings get the number of both only to shorten the backoff.

A late report either repeats the one that ended the attempt, or arrives after the lease has expired. In the second case,
it does not end the task here, but the attempt's first such report is stored for operators.
"""

import json
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

from django.conf import settings

from tasks_app.contract.limits import jitter_of
from tasks_app.contract.rulings import (
    ATTEMPT_TIMEOUT,
    DRAIN_EXPIRED,
    STEP_UNKNOWN,
    WORKER_LOST,
    Report,
    Ruling,
    ruling_of,
)
from tasks_app.databases import dialect
from tasks_app.databases.transactions import Tx
from tasks_app.domain.core.attempts import history
from tasks_app.domain.core.attempts.renewing import lease_end
from tasks_app.domain.core.ledger.transitions import Ledger
from tasks_app.domain.core.records import inquiry_rows, late_attempts
from tasks_app.domain.core.records.inquiry_rows import Declarations
from tasks_app.domain.core.records.rows import LockedTasks, TaskRow
from tasks_app.domain.workflows import steps, waits
from tasks_app.instants import US_PER_MS, US_PER_SECOND, from_datetime
from tasks_app.limits import HORIZON_MS_MAX, STRICT_PRIORITY_MIN
from tasks_app.models import Attempt, Task
from tasks_app.observability import telemetry
from tasks_app.observability.task_metrics import recorder
from tasks_app.rules.attempt_items import (
    Answer,
    AttemptRef,
    ErrorReport,
    FinishItem,
    Result,
    error_json,
)
from tasks_app.states import AttemptState, EventType, InquiryKind, RetryPriority, TaskState

_REPORTS_THAT_MAY_RETRY = (Report.FAILED, Report.CANCELED, Report.UNKNOWN, Report.LEASE_ENDED)

_ERROR_MESSAGES = {
    WORKER_LOST: "the worker was lost and the task has no retries left",
    ATTEMPT_TIMEOUT: "the attempt took longer than its timeout (attempt_timeout_ms)",
    STEP_UNKNOWN: "a step was started, but its outcome is unknown",
}
_RETRIED_LOSS_MESSAGE = "the worker was lost, so the task was queued again"
_DRAINED_MESSAGE = "the worker shut down before the task had finished, and the task has no retries left"
_RETRIED_DRAIN_MESSAGE = "the worker shut down before the task had finished, so the task was queued again"
_LEASE_LOST = "LEASE_LOST"  # This error says only that the task's function has stopped, and not why.


def finish_all(ledger: Ledger, tasks: LockedTasks, items: Sequence[FinishItem]) -> list[Result]:
    late_reports = LateReports(ledger, items)
    declarations = Declarations(ledger.tx, tasks.rows.values())
    results: list[Result] = []
    committed: dict[tuple[str, bytes], Result] = {}  # a report may be repeated within one message
    for item in items:
        digest = item.digest()
        report_key = (item.ref.attempt_id, digest)
        running_row = tasks.running(item.ref)
        if item.ref.task_id in tasks.busy:  # locked by another transaction
            result = tasks.refusal(item.ref)
        elif report_key in committed:
            result = replace(committed[report_key], answer=Answer.ALREADY)
        elif running_row is None:
            result = late_reports.answer(item, digest, tasks.rows.get(item.ref.task_id))
        elif _is_shutdown_report(item):
            result = _accept_shutdown_report(ledger, item, digest, running_row, declarations)
        else:
            result = _finish_running(ledger, item, digest, running_row, declarations)
        if result.answer is Answer.COMMITTED:
            committed[report_key] = result
        results.append(result)
    return results


def _finish_running(
    ledger: Ledger, item: FinishItem, digest: bytes, row: TaskRow, declarations: Declarations
) -> Result:
    tx, attempt_id = ledger.tx, item.ref.attempt_id
    ruling = _decide_ruling(tx, row, item, declarations)
    message = _validation_error(tx, item, ruling)
    if message is not None:
        return Result(attempt_id, Answer.INVALID, message=message)
    _record_metrics(tx, row, item, ruling)
    if item.snooze is not None:
        ledger.holds.add(item.snooze, row.queue_id, row.fairness_key, tx.now_us)
    ledger.end_attempt(attempt_id, ruling.attempt_state, report_digest=digest, error=item.error_json())
    _move_task(ledger, row, ruling, item)
    if item.has_undone:
        ledger.note_undone(row)
    return Result(attempt_id, Answer.COMMITTED, state=row.state, revision=row.revision)


def expire_lease(ledger: Ledger, row: TaskRow, declarations: Declarations | None = None) -> None:
    """Ends the attempt of a locked RUNNING task whose lease has expired."""
    tx = ledger.tx
    assert row.attempt_id is not None
    declarations = declarations or Declarations(tx, [row])
    if declarations.has_stopped(row):
        _apply_shutdown_report(ledger, row, declarations)
        return
    ledger.end_attempt(row.attempt_id, AttemptState.LOST)
    ruling = _decide_ruling(tx, row, item=None, declarations=declarations)
    _end_or_retry(ledger, row, ruling, item=None)
    tx.after_commit(telemetry.LEASES_LOST.inc)


def _accept_shutdown_report(
    ledger: Ledger, item: FinishItem, digest: bytes, row: TaskRow, declarations: Declarations
) -> Result:
    if declarations.has_stopped(row):
        return Result(item.ref.attempt_id, Answer.ALREADY, state=row.state, revision=row.revision)
    now_us = ledger.tx.now_us
    ledger.note_attempt(item.ref.attempt_id, stopped_at=now_us, report_digest=digest, error=item.error_json())
    ledger.note(row, changes={"lease_until": max(lease_end(row, now_us), row.lease_until or 0)})
    return Result(item.ref.attempt_id, Answer.COMMITTED, state=row.state, revision=row.revision)


def _apply_shutdown_report(ledger: Ledger, row: TaskRow, declarations: Declarations) -> None:
    item, digest, stopped_at = _held_shutdown_report(row)
    ruling = _decide_ruling(ledger.tx, row, item, declarations, stopped_at=stopped_at)
    _record_metrics(ledger.tx, row, item, ruling)
    ledger.end_attempt(item.ref.attempt_id, ruling.attempt_state, report_digest=digest, error=item.error_json())
    _end_or_retry(ledger, row, ruling, item)


def _decide_ruling(
    tx: Tx, row: TaskRow, item: FinishItem | None, declarations: Declarations, *, stopped_at: int | None = None
) -> Ruling:
    """Returns how the attempt ends. An expired lease has no `item`.

    If the attempt's effect is in doubt, the worker's declaration matters, and may open an inquiry. Reading it takes a
    query, so a first decision is made without it.
    """
    assert row.attempt_id is not None
    report = Report.LEASE_ENDED if item is None else item.outcome
    decide = partial(
        ruling_of,
        report=report,
        now_us=tx.now_us,
        max_losses=settings.ORBIT.max_losses,
        random_unit=jitter_of(row.attempt_id),
    )
    running = row.as_running()
    if item is not None:
        decide = partial(
            decide, retryable=item.retryable, retry_requested=item.retry_requested, retry_after_ms=item.retry_after_ms
        )
    if stopped_at is not None:
        running = replace(running, ends_with_drain=True)
        if running.attempt_timeout_at is not None and stopped_at < running.attempt_timeout_at:
            running = replace(running, attempt_timeout_at=None)  # Its code has not exceeded the timeout.
    if report in _REPORTS_THAT_MAY_RETRY and _may_have_waited(row):
        running = replace(running, uncounted=history.count_uncounted(tx, row.task_id))
    if running.ends_with_drain:
        running = replace(running, has_made_progress=history.has_made_progress(tx, row))

    ruling = decide(running)
    if not _is_effect_in_doubt(row, report, ruling):
        return ruling
    declared = declarations.of(row)
    inquiry_rows.open_if_declared(tx, row, declared)
    has_reconcile = declared.kind is InquiryKind.TASK
    return decide(replace(running, is_atomic=declared.is_atomic, has_reconcile=has_reconcile))


def _may_have_waited(row: TaskRow) -> bool:
    """Whether an earlier attempt may have ended in a wait, which uses up no retry.

    If all earlier attempts were lost, none did, and the query that counts them can be skipped.
    """
    earlier_attempts = row.attempts - 1
    return earlier_attempts > row.losses


def _is_effect_in_doubt(row: TaskRow, report: Report, ruling: Ruling) -> bool:
    """Whether the attempt may have taken effect unnoticed, so that repeating or failing the task could be wrong."""
    if ruling.retry_at is not None:
        # With `retry_on_request`, the task itself asks for a retry, knowing that its attempt had no effect.
        return not row.retry_on_request
    return ruling.state is TaskState.UNKNOWN or report is Report.LEASE_ENDED


def _validation_error(tx: Tx, item: FinishItem, ruling: Ruling) -> str | None:
    if ruling.invalid and item.outcome is Report.CANCELED:
        return "CANCELED is valid only after a cancellation request, the deadline or the attempt timeout"
    if ruling.invalid:
        return "a step is open: report its outcome first (`step` with DONE or UNDONE)"
    if item.wait is not None and (item.wait.until or 0) > tx.now_us + HORIZON_MS_MAX * US_PER_MS:
        return f"wait.until must be at most {HORIZON_MS_MAX} ms ahead"
    return None


def _record_metrics(tx: Tx, row: TaskRow, item: FinishItem, ruling: Ruling) -> None:
    if item.outcome is not Report.LEASE_ENDED:
        run_seconds = max(0, tx.now_us - (row.started_at or tx.now_us)) / US_PER_SECOND
        tx.after_commit(lambda: recorder.ran((row.queue_id, row.handler_ref), run_seconds))
    elif ruling.losses > row.losses:
        tx.after_commit(telemetry.LEASES_LOST.inc)


def _move_task(ledger: Ledger, row: TaskRow, ruling: Ruling, item: FinishItem) -> None:
    may_wait = ruling.event is EventType.WAITING  # A task that was canceled or has expired may not.
    if may_wait and (item.wait is not None or item.snooze is not None):
        waits.suspend(ledger, row, item)
    else:
        _end_or_retry(ledger, row, ruling, item)
        _count_retry_of_ended_task(ledger, row, item)


def _count_retry_of_ended_task(ledger: Ledger, row: TaskRow, item: FinishItem) -> None:
    """Counts a retry that the worker has reported, although the task has ended and so has no event for it.

    Celery's `self.retry()` is reported as a wait with an error. If it goes to another queue, this task is canceled.
    """
    if item.wait is not None and item.error is not None:
        ledger.count_retry(row)


def _end_or_retry(ledger: Ledger, row: TaskRow, ruling: Ruling, item: FinishItem | None) -> None:
    error = _error_to_store(row, ruling, item)
    changes: dict[str, Any] = {"losses": ruling.losses, "error": error.json, "error_code": error.code}
    if ruling.state is TaskState.SUCCEEDED:
        result = item.result if item is not None else None
        changes |= {"result": result or "null", "error": None, "error_code": None}
    elif ruling.retry_at is not None:
        changes |= {"available_at": ruling.retry_at, "cancel_requested_at": None}
        changes |= _priority_of_retry(ledger, row)
    if ruling.is_uncounted:
        changes["max_attempts"] = row.max_attempts + 1
        ledger.also("UPDATE orbit_attempt SET is_uncounted = %s WHERE attempt_id = %s", [True, row.attempt_id])
    data: dict[str, Any] = {"attempt": row.attempts}
    if error.code is not None:
        data["error_code"] = error.code
    # A lost atomic attempt may have committed its work, so the ledger opens an inquiry before it lets such a task fail.
    is_lost = ruling.losses > row.losses or ruling.attempt_state is AttemptState.LOST
    ledger.move(row, ruling.state, event=ruling.event, data=data, changes=changes, is_lost=is_lost)


def _priority_of_retry(ledger: Ledger, row: TaskRow) -> dict[str, int]:
    if _read_retry_priority(ledger, row.queue_id) != RetryPriority.LOWER:
        return {}
    # Only STRICT namespaces allow LOWER. There the tier is the negated priority, so the two must change together.
    is_ordered_by_priority = row.tier == -row.priority
    if not is_ordered_by_priority or row.priority <= STRICT_PRIORITY_MIN:
        return {}
    priority = row.priority - 1
    return {"priority": priority, "tier": -priority}


def _read_retry_priority(ledger: Ledger, queue_id: str) -> str | None:
    if queue_id not in ledger.retry_priorities:
        sql = "SELECT queue_id, retry_priority FROM orbit_queue WHERE queue_id = %s"
        ledger.retry_priorities.update(ledger.tx.rows(sql, [queue_id]))
    return ledger.retry_priorities[queue_id]


class StoredError(NamedTuple):
    json: str | None
    code: str | None


_NO_ERROR = StoredError(None, None)


def _error_to_store(row: TaskRow, ruling: Ruling, item: FinishItem | None) -> StoredError:
    reported = _NO_ERROR
    if item is not None and item.error is not None:
        reported = StoredError(item.error_json(), item.error.code)
    own_code = ruling.error_code
    is_lost = ruling.attempt_state is AttemptState.LOST
    if not own_code:
        # An expired lease stores no error on the task here. Neither does a loss that the worker has reported.
        return _NO_ERROR if is_lost else reported
    own_takes_precedence = is_lost or ruling.state is TaskState.FAILED or own_code == STEP_UNKNOWN
    if reported.json is not None and not own_takes_precedence:
        return reported
    details = steps.open_step_as_details(row.task_id) if own_code == STEP_UNKNOWN else None
    message = _own_message(own_code, reported.code, is_retried=ruling.retry_at is not None)
    cause = None if is_lost and reported.code == _LEASE_LOST else reported.json
    return StoredError(error_json(own_code, message, details, cause=cause), own_code)


def _own_message(code: str, reported_code: str | None, *, is_retried: bool) -> str:
    if code == WORKER_LOST and reported_code == DRAIN_EXPIRED:
        return _RETRIED_DRAIN_MESSAGE if is_retried else _DRAINED_MESSAGE
    if code == WORKER_LOST and is_retried:
        return _RETRIED_LOSS_MESSAGE
    return _ERROR_MESSAGES[code]


class StoredReport(NamedTuple):
    item: FinishItem
    digest: bytes
    stopped_at: int


def _is_shutdown_report(item: FinishItem) -> bool:
    return item.outcome is Report.LEASE_ENDED and item.error is not None and item.error.code == DRAIN_EXPIRED


def _held_shutdown_report(row: TaskRow) -> StoredReport:
    assert row.attempt_id is not None
    attempt = Attempt.objects.values_list("error", "report_digest", "stopped_at")
    error_text, digest, stopped_at = attempt.get(pk=row.attempt_id)
    assert error_text is not None and digest is not None and stopped_at is not None
    error = json.loads(error_text)
    details = json.dumps(error["details"]) if "details" in error else None
    ref = AttemptRef(row.task_id, row.attempt_id, row.fencing_token, row.namespace_id)
    item = FinishItem(ref, outcome=Report.LEASE_ENDED, error=ErrorReport(error["code"], error["message"], details))
    return StoredReport(item, bytes(digest), from_datetime(stopped_at))


class _StoredAttempt(NamedTuple):
    fencing_token: int
    report_digest: bytes | None  # of the report that ended the attempt, if one did


class LateReports:
    def __init__(self, ledger: Ledger, items: Sequence[FinishItem]) -> None:
        self._ledger = ledger
        self._items = items
        self._attempts: dict[tuple[str, str], _StoredAttempt] | None = None

    def answer(self, item: FinishItem, digest: bytes, row: TaskRow | None) -> Result:
        ledger, ref = self._ledger, item.ref
        if self._attempts is None:  # After an outage every report is late, so one query serves the whole batch.
            self._attempts = self._read_attempts()
        attempt = self._attempts.get((ref.attempt_id, ref.task_id))
        if row is None or row.namespace_id != ref.namespace_id:
            return Result(ref.attempt_id, Answer.LOST)
        if attempt is None or attempt.fencing_token != ref.fencing_token:
            return Result(ref.attempt_id, Answer.LOST)
        if attempt.report_digest is not None and bytes(attempt.report_digest) == digest:
            return Result(ref.attempt_id, Answer.ALREADY, state=row.state, revision=row.revision)
        # The attempt was active just now, so it is too early for an inquiry.
        inquiry_rows.restart_wait(ledger.tx, row, ref)
        # LEASE_ENDED reports no outcome. It says only that the attempt's code has stopped.
        if item.outcome is Report.LEASE_ENDED:
            ledger.also(*late_attempts.ended_statement(ref.attempt_id))
        else:
            self._store(item, row)
        return Result(ref.attempt_id, Answer.LOST)

    def _read_attempts(self) -> dict[tuple[str, str], _StoredAttempt]:
        tx = self._ledger.tx
        table = f"orbit_attempt{tx.dialect.force_primary_key()}"
        rows = tx.rows(
            f"SELECT attempt_id, task_id, fencing_token, report_digest FROM {table}"
            f" WHERE attempt_id IN ({dialect.placeholders(self._items)})",
            [item.ref.attempt_id for item in self._items],
        )
        return {(attempt_id, task_id): _StoredAttempt(token, digest) for attempt_id, task_id, token, digest in rows}

    def _store(self, item: FinishItem, row: TaskRow) -> None:
        report = {"outcome": item.outcome.name, "result": item.result, "error": item.error_json()}
        if row.is_sensitive and Task.objects.filter(pk=row.task_id, erased_at__isnull=False).exists():
            report = {"outcome": item.outcome.name}  # Erasure runs only once, so a result or error would stay forever.
        self._ledger.also(
            "UPDATE orbit_attempt SET late_report = %s, late_report_at = %s"
            " WHERE attempt_id = %s AND late_report IS NULL",
            [json.dumps(report, ensure_ascii=False), self._ledger.tx.now_us, item.ref.attempt_id],
        )
