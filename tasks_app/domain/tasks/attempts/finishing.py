"""Ends an attempt, when its worker reports an outcome or its lease expires.

`rules/endings.py` decides what happens to the task, and this module records it. `attempts.move` runs the transaction.

A `Report` is the outcome that the worker states, or LEASE_ENDED if the attempt stopped without one. An `Ending` is the
decision: the next states of the task and the attempt. `losses` counts a task's lost attempts. `Declarations` reads, on
demand, whether an attempt's worker declared its handler to be atomic or to have a reconcile function.
"""

from collections.abc import Sequence
from dataclasses import replace
from functools import cache, partial
from typing import Any

from django.conf import settings

from tasks_app.databases.transactions import Tx
from tasks_app.domain.tasks.attempts import late_reports, task_errors
from tasks_app.domain.tasks.ledger.transitions import Ledger
from tasks_app.domain.tasks.records import inquiry_rows
from tasks_app.domain.tasks.records.inquiry_rows import Declarations
from tasks_app.domain.tasks.records.rows import LockedTasks, TaskRow
from tasks_app.domain.tasks.workflows import waits
from tasks_app.instants import US_PER_MS, US_PER_SECOND
from tasks_app.limits import HOLD_MS_MAX, HORIZON_MS_MAX, STRICT_PRIORITY_MIN
from tasks_app.observability import telemetry
from tasks_app.rules.attempt_items import Answer, FinishItem, Hold, Result, Snooze, Wait
from tasks_app.rules.endings import DRAIN_EXPIRED, Ending, Report, ending_of
from tasks_app.shared.backoff import jitter_of
from tasks_app.states import AttemptState, EventType, InquiryKind, RetryPriority, TaskState

_REPORTS_THAT_MAY_RETRY = (Report.FAILED, Report.CANCELED, Report.UNKNOWN, Report.LEASE_ENDED)


def finish_all(ledger: Ledger, tasks: LockedTasks, items: Sequence[FinishItem]) -> list[Result]:
    """Records each report. A repeated report is answered ALREADY, and a late one LOST."""
    # After an outage every report is late, so the first late one reads the stored attempts for the whole batch.
    read_stored_attempts = cache(partial(late_reports.stored_attempts, ledger.tx, items))
    declarations = Declarations(ledger.tx, tasks.rows.values())
    results: list[Result] = []
    committed: dict[tuple[str, bytes], Result] = {}  # a report may be repeated within one message
    for item in items:
        digest = item.digest()
        report_key = (item.ref.attempt_id, digest)
        running_row = tasks.running(item.ref)
        if item.ref.task_id in tasks.busy:  # Another transaction has locked it, so the answer is LOCKED.
            result = tasks.refusal(item.ref)
        elif report_key in committed:
            result = replace(committed[report_key], answer=Answer.ALREADY)
        elif running_row is None:
            result = late_reports.finish_late(
                ledger, item, digest, tasks.rows.get(item.ref.task_id), read_stored_attempts()
            )
        else:
            result = _finish_running(ledger, item, digest, running_row, declarations)
        if result.answer is Answer.COMMITTED:
            committed[report_key] = result
        results.append(result)
    return results


def _finish_running(
    ledger: Ledger, item: FinishItem, digest: bytes, row: TaskRow, declarations: Declarations
) -> Result:
    """Ends a running attempt as its worker reports. The task then waits, is retried or ends."""
    tx, attempt_id = ledger.tx, item.ref.attempt_id
    ending = _decide_ending(
        tx,
        row,
        item.outcome,
        declarations,
        ends_with_drain=_ends_with_drain(item),
        retryable=item.retryable,
        retry_requested=item.retry_requested,
        retry_after_ms=item.retry_after_ms,
    )
    message = _validation_error(tx, item, ending)
    if message is not None:
        return Result(attempt_id, Answer.INVALID, message=message)
    _record_metrics(tx, row, item, ending)
    if item.snooze is not None:  # A hold is for the other tasks, so it applies even if this one is canceled or expired.
        _add_hold(ledger, row, item.snooze)
    ledger.end_attempt(attempt_id, ending.attempt_state, report_digest=digest, error=item.error_json())
    if item.snooze is not None and ending.event is EventType.WAITING:
        _snooze(ledger, row, attempt_id, item.snooze)
    elif item.wait is not None and ending.event is EventType.WAITING:
        waits.suspend(ledger, row, item.wait, item.error, is_postponed=item.postponed)
    else:
        _apply_ending(ledger, row, ending, item)
        # A wait with an error is a retry that the task asked for. Here the task was canceled or has expired instead,
        # so no event counts the retry. This happens to a Celery task whose retry has moved to another queue.
        if item.wait is not None and item.error is not None:
            ledger.count_retry(row)
    return Result(attempt_id, Answer.COMMITTED, state=row.state, revision=row.revision)


def _record_metrics(tx: Tx, row: TaskRow, item: FinishItem, ending: Ending) -> None:
    """Records the attempt's run time after the commit, or counts its lost lease."""
    if item.outcome is not Report.LEASE_ENDED:
        run_seconds = max(0, tx.now_us - (row.started_at or tx.now_us)) / US_PER_SECOND
        tx.after_commit(lambda: telemetry.RUN_SECONDS.observe(run_seconds))
    elif ending.losses > row.losses:
        tx.after_commit(telemetry.LEASES_LOST.inc)


def _snooze(ledger: Ledger, row: TaskRow, attempt_id: str, snooze: Snooze) -> None:
    """Suspends the task for the time that it asked for, and notes that on its attempt."""
    until = ledger.tx.now_us + snooze.after_ms * US_PER_MS
    ledger.also("UPDATE orbit_attempt SET snoozed_until = %s WHERE attempt_id = %s", [until, attempt_id])
    waits.suspend(ledger, row, Wait(until), None, is_snoozed=True)


def _ends_with_drain(item: FinishItem) -> bool:
    """Whether the worker gave up the attempt because it was shutting down and its time for that ran out."""
    return item.outcome is Report.LEASE_ENDED and item.error is not None and item.error.code == DRAIN_EXPIRED


def _add_hold(ledger: Ledger, row: TaskRow, snooze: Snooze) -> None:
    """Keeps the other tasks of the queue or fairness key from starting during the snooze, if it asks for that."""
    until = ledger.tx.now_us + min(snooze.after_ms, HOLD_MS_MAX) * US_PER_MS
    if snooze.hold is Hold.QUEUE:
        ledger.holds.add(row.queue_id, None, until)
    elif snooze.hold is Hold.FAIRNESS_KEY and row.fairness_key is not None:
        ledger.holds.add(row.queue_id, row.fairness_key, until)


def _validation_error(tx: Tx, item: FinishItem, ending: Ending) -> str | None:
    """Returns why the report is invalid, or None if it is valid."""
    # `ending.invalid` means that the task's row does not allow this report. That has two possible causes.
    if ending.invalid and item.outcome is Report.CANCELED:
        return "CANCELED is valid only after a cancellation request, the deadline or the attempt timeout"
    if ending.invalid:
        return "a step is open: report its outcome first (`step` with DONE or UNDONE)"
    if item.wait is not None and (item.wait.until or 0) > tx.now_us + HORIZON_MS_MAX * US_PER_MS:
        return f"wait.until must be at most {HORIZON_MS_MAX} ms ahead"
    return None


def expire_lease(ledger: Ledger, row: TaskRow, declarations: Declarations | None = None) -> None:
    """Ends the attempt of a locked RUNNING task whose lease has expired. A batch can share its `declarations`."""
    tx = ledger.tx
    assert row.attempt_id is not None
    ledger.end_attempt(row.attempt_id, AttemptState.LOST)
    ending = _decide_ending(tx, row, Report.LEASE_ENDED, declarations or Declarations(tx, [row]))
    _apply_ending(ledger, row, ending, None)
    tx.after_commit(telemetry.LEASES_LOST.inc)


def _decide_ending(
    tx: Tx, row: TaskRow, report: Report, declarations: Declarations, *, ends_with_drain: bool = False, **retry: Any
) -> Ending:
    """Returns how the attempt ends. For an unknown outcome, also opens the inquiry that its worker asked for.

    If the outcome is in doubt, it decides again with what the worker declared about the handler: whether it is atomic
    or has a reconcile function. That takes a query, which the other endings are spared.
    """
    assert row.attempt_id is not None
    jitter = jitter_of(row.attempt_id)
    max_losses = settings.ORBIT.max_losses
    running = row.as_running()
    if ends_with_drain:
        running = replace(running, ends_with_drain=True)
    # An attempt that ended in a wait is not a failed try. Counting the waits takes a query, which is needed only if an
    # earlier attempt ended without being lost.
    may_have_waited = row.attempts > row.losses + 1
    if may_have_waited and report in _REPORTS_THAT_MAY_RETRY:
        running = replace(running, waits=waits.count(tx, row.task_id))
    decide = partial(ending_of, report=report, now_us=tx.now_us, max_losses=max_losses, random_unit=jitter, **retry)
    ending = decide(running=running)
    may_be_in_doubt = ending.state is TaskState.UNKNOWN or ending.retry_at is not None or report is Report.LEASE_ENDED
    if not may_be_in_doubt:
        return ending
    if ending.retry_at is not None and row.retry_on_request:
        return ending  # The task asked for this retry, so its outcome is known.
    declared = declarations.of(row)
    inquiry_rows.open_if_declared(tx, row, declared)
    has_reconcile = declared.kind is InquiryKind.TASK
    return decide(running=replace(running, is_atomic=declared.is_atomic, has_reconcile=has_reconcile))


def _apply_ending(ledger: Ledger, row: TaskRow, ending: Ending, item: FinishItem | None) -> None:
    """Moves a RUNNING task to the state in `ending`. `item` is the worker's report, if there is one."""
    error, error_code = task_errors.error_to_store(row, ending, item)
    changes: dict[str, Any] = {"losses": ending.losses, "error": error, "error_code": error_code}
    if ending.state is TaskState.SUCCEEDED:
        result = item.result if item is not None else None
        changes |= {"result": result or "null", "error": None, "error_code": None}
    elif ending.retry_at is not None:
        changes |= {"available_at": ending.retry_at, "cancel_requested_at": None}
        changes |= _priority_of_retry(ledger, row)
    data: dict[str, Any] = {"attempt": row.attempts}
    if error_code is not None:
        data["error_code"] = error_code
    # The ledger needs to know of a loss, because a lost atomic attempt may have committed its work.
    is_lost = ending.losses > row.losses or ending.attempt_state is AttemptState.LOST
    ledger.move(row, ending.state, event=ending.event, data=data, changes=changes, is_lost=is_lost)


def _priority_of_retry(ledger: Ledger, row: TaskRow) -> dict[str, int]:
    """Returns the changes that lower a retried task's priority by one, if its queue asks for that and it can be."""
    if _read_retry_priority(ledger, row.queue_id) != RetryPriority.LOWER:
        return {}
    is_ordered_by_priority = row.tier == -row.priority  # the claim index sorts by tier, lowest first
    if not is_ordered_by_priority or row.priority <= STRICT_PRIORITY_MIN:
        return {}
    priority = row.priority - 1
    return {"priority": priority, "tier": -priority}


def _read_retry_priority(ledger: Ledger, queue_id: str) -> str | None:
    """Returns the queue's setting, which is read once per batch. It can be LOWER only in a STRICT namespace."""
    if queue_id not in ledger.retry_priorities:
        sql = "SELECT queue_id, retry_priority FROM orbit_queue WHERE queue_id = %s"
        ledger.retry_priorities.update(ledger.tx.rows(sql, [queue_id]))
    return ledger.retry_priorities[queue_id]
