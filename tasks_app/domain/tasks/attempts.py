"""Starts, renews, finishes and releases attempts, as workers ask for.

Every item is judged by the row of its task, locked, against its attempt id and fencing token: an older token is
refused, whoever sends it and however late. Items of one call are one transaction; one bad item never spoils the others.
With `wait=False` neither does one whose task somebody else holds: it is answered LOCKED, nothing was done for it, and
the caller asks again a moment later.
"""

from __future__ import annotations

import contextlib
import json
import random
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from django.conf import settings

from tasks_app import dialect, faults, ids, tallies, telemetry
from tasks_app.attempt_items import (
    Answer,
    FinishItem,
    Held,
    RenewItem,
    Result,
    Starter,
    StartItem,
    StepItem,
    error_json,
)
from tasks_app.domain.limits.quotas import StartBudget, spend_statement
from tasks_app.domain.tasks import recorded_steps, waits
from tasks_app.domain.tasks.rows import TaskRow, by_id, lock_query
from tasks_app.domain.tasks.transitions import Ledger
from tasks_app.domain.tenants.credentials import Principal, principal_of, principal_query
from tasks_app.endings import STEP_UNKNOWN, Ending, Report, ending_of
from tasks_app.errors import Unauthenticated
from tasks_app.instants import US_PER_MS, US_PER_SECOND
from tasks_app.limits import PROGRESS_EVENTS_PER_LEASE, STRICT_PRIORITY_MIN
from tasks_app.states import Action, AttemptState, EventType, RetryPriority, TaskState
from tasks_app.transactions import Query, Tx, reading, unit

_RETRIES_MAX = 8


def locate(namespace_id: str, attempt_ids: Sequence[str]) -> dict[str, str]:
    """attempt_id -> task_id of attempts that have started; for a connection that did not start them itself."""
    if not attempt_ids:
        return {}
    with reading() as tx:
        rows = tx.rows(
            "SELECT a.attempt_id, a.task_id FROM orbit_attempt a JOIN orbit_task t ON t.task_id = a.task_id"
            f" WHERE a.attempt_id IN ({dialect.placeholders(attempt_ids)}) AND t.namespace_id = %s",
            [*attempt_ids, namespace_id],
        )
    return dict(rows)


# -- start


class _BudgetSpent(Exception):
    """Another start spent the budget between our look and our update: look again."""


def start(items: Sequence[StartItem], *, wait: bool = True) -> list[Result]:
    """Starts attempts. Only STARTED is a right to run; a repeat of it after a lost answer is STARTED again."""
    if not items:
        return []
    results = _start(items, wait=wait)
    faults.point("start.committed")
    return results


def _start(items: Sequence[StartItem], *, wait: bool) -> list[Result]:
    def run(tx: Tx, *, budgets_open: bool = True) -> list[Result]:
        return _start_in(tx, items, wait=wait, budgets_open=budgets_open)

    # The unit is safe to run again when the answer to its COMMIT was lost: what it started it finds RUNNING.
    for _ in range(_RETRIES_MAX):
        with contextlib.suppress(_BudgetSpent):
            return unit(run, on_unknown=lambda: unit(run))
    # Others were faster every time: what needs a budget is LIMITED now, as it was then.
    limited = partial(run, budgets_open=False)
    return unit(limited, on_unknown=lambda: unit(limited))


@dataclass(slots=True)
class _StartGates:
    """What the queue and the application of a task say about one more start."""

    paused: bool
    over_limit: int  # reservations and runs beyond a lowered `max_running`
    budget_left: int | None


def _start_in(tx: Tx, items: Sequence[StartItem], *, wait: bool, budgets_open: bool) -> list[Result]:
    task_ids = sorted({item.held.task_id for item in items})
    starters = sorted({item.starter for item in items}, key=lambda starter: starter.session_id)
    # One packet. The locks come first: the clock, credentials and gates are read once nobody else changes the tasks.
    locked, now, found_gates, *principals = tx.queries(
        lock_query(tx, task_ids, skip_locked=not wait), tx.now_query(), _gates_query(task_ids),
        *(principal_query(tx, starter.credential_id) for starter in starters),
    )  # fmt: skip
    tx.saw_now(now[0][0])
    rows = by_id(locked)
    passed_over = set() if wait else locked_by_others(tx, task_ids, rows)
    allowed = _allowed_starters(tx, starters, principals)
    gates, application_gates = _start_gates(tx, found_gates, budgets_open=budgets_open)
    ledger = Ledger(tx)
    spent: Counter[tuple[str, str, str]] = Counter()
    told = {
        row.task_id: item.starter.session_id
        for item in items
        if item.starter.knows_steps and (row := rows.get(item.held.task_id)) is not None and row.steps
    }
    too_long = recorded_steps.beyond_a_frame(tx, told) if told else set()
    results = [
        Result(item.held.attempt_id, Answer.LOCKED)
        if item.held.task_id in passed_over
        else _start_one(tx, ledger, item, rows, allowed, gates, application_gates, spent, too_long)
        for item in items
    ]
    if told:
        steps = recorded_steps.to_tell(tx, told.keys() - too_long)
        results = [
            replace(result, steps=steps.get(item.held.task_id, ())) if result.answer is Answer.STARTED else result
            for item, result in zip(items, results, strict=True)
        ]
    ledger.flush()
    for (table, key, identity), amount in sorted(
        spent.items(), key=lambda pair: (pair[0][0] != "orbit_queue", pair[0])
    ):
        if tx.execute(*spend_statement(table, key, identity, amount=amount, now_us=tx.now_us)) != 1:
            raise _BudgetSpent
    faults.point("start.before_commit")
    return results


def _start_one(
    tx: Tx,
    ledger: Ledger,
    item: StartItem,
    rows: dict[str, TaskRow],
    allowed: dict[Starter, Principal],
    gates: dict[str, _StartGates],
    application_gates: dict[str, _StartGates],
    spent: Counter[tuple[str, str, str]],
    too_long: set[str],
) -> Result:
    held = item.held
    row = rows.get(held.task_id)
    if row is None or row.namespace_id != held.namespace_id or row.fencing_token != held.fencing_token:
        return Result(held.attempt_id, Answer.LEASE_LOST)
    if row.attempt_id != held.attempt_id:
        # The same token without the reservation: it ended before it started.
        ended = {TaskState.CANCELED: Answer.CANCELED, TaskState.EXPIRED: Answer.EXPIRED}
        return Result(held.attempt_id, ended.get(row.state, Answer.LEASE_LOST))
    if row.state is TaskState.RUNNING and held.task_id in too_long:
        return Result(held.attempt_id, Answer.LIMITED)
    if row.state is TaskState.RUNNING:
        alive = row.lease_until is not None and row.lease_until > tx.now_us
        return Result(held.attempt_id, Answer.STARTED if alive else Answer.LEASE_LOST, lease_until=row.lease_until)
    queue, application = gates[row.queue_id], application_gates[row.application_id]
    refusal = _start_refusal(tx, item, row, allowed, queue, application)
    if refusal is None and held.task_id in too_long:
        refusal = Answer.LIMITED  # its steps do not fit beside those of the others of this message
    if refusal is Answer.EXPIRED:
        ledger.move(row, TaskState.EXPIRED, event=EventType.EXPIRED)
        return Result(held.attempt_id, refusal)
    if refusal is not None:
        ledger.move(row, TaskState.READY)
        return Result(held.attempt_id, refusal)
    for gate, place in ((queue, ("orbit_queue", "queue_id", row.queue_id)),
                        (application, ("orbit_application", "application_id", row.application_id))):  # fmt: skip
        if gate.budget_left is not None:
            gate.budget_left -= 1
            spent[place] += 1
    return Result(held.attempt_id, Answer.STARTED, lease_until=begin(ledger, row, item.starter))


def begin(ledger: Ledger, row: TaskRow, starter: Starter, changes: Mapping[str, Any] | None = None) -> int:
    """Moves a locked task to RUNNING and records the attempt. `changes` are further columns, such as those of a claim.
    Returns the end of the lease.
    """
    tx = ledger.tx
    number = row.attempts + 1
    row.started_at = tx.now_us  # where an attempt time-out is counted from, and with it the end of the lease
    lease_until = lease_end(row, tx.now_us)
    ledger.move(
        row,
        TaskState.RUNNING,
        event=EventType.STARTED,
        data={"attempt": number, "worker_name": starter.worker_name},
        changes={**(changes or {}), "attempts": number, "started_at": tx.now_us, "lease_until": lease_until},
    )
    ledger.begin_attempt((row.attempt_id, row.task_id, number, row.fencing_token, starter.session_id,
                          starter.worker_name, settings.ORBIT.node_id, AttemptState.RUNNING.value,
                          tx.now_us))  # fmt: skip
    waited = max(0, tx.now_us - row.available_at)

    def count() -> None:
        telemetry.STARTED.inc()
        telemetry.WAIT_SECONDS.observe(waited / US_PER_SECOND)
        tallies.count(EventType.STARTED, row.queue_id, row.handler_ref, waited_us=waited)

    tx.after_commit(count)
    return lease_until


def _start_refusal(
    tx: Tx,
    item: StartItem,
    row: TaskRow,
    allowed: dict[Starter, Principal],
    queue: _StartGates,
    application: _StartGates,
) -> Answer | None:
    """The first condition that is not met, in the order checked below."""
    if row.state is not TaskState.RESERVED or (row.lease_until is not None and row.lease_until <= tx.now_us):
        return Answer.LEASE_LOST
    principal = allowed.get(item.starter)
    if principal is None or principal.namespace_id != row.namespace_id or not principal.in_scope(row.queue_id):
        return Answer.LEASE_LOST
    if row.deadline_at is not None and row.deadline_at <= tx.now_us:
        return Answer.EXPIRED
    if queue.paused:
        return Answer.QUEUE_PAUSED
    for gate in (application, queue):
        if gate.over_limit > 0:
            gate.over_limit -= 1
            return Answer.LIMITED
    if any(gate.budget_left == 0 for gate in (application, queue)):
        return Answer.LIMITED
    return None


def _allowed_starters(
    tx: Tx, starters: Sequence[Starter], found: Sequence[Sequence[tuple[Any, ...]]]
) -> dict[Starter, Principal]:
    """Those who may start something, with what they may touch."""
    judged = ((starter, consumer_of(tx, rows)) for starter, rows in zip(starters, found, strict=True))
    return {starter: principal for starter, principal in judged if principal is not None}


def consumer_of(tx: Tx, rows: Sequence[tuple[Any, ...]]) -> Principal | None:
    """The principal of those rows of `principal_query`, if its credential is valid and may consume, now."""
    try:
        principal = principal_of(tx, rows)
    except Unauthenticated:
        return None
    return principal if principal.may(Action.WORKERS_CONSUME) else None


def _gates_query(task_ids: Sequence[str]) -> Query:
    """The queues of those tasks, each with its application; the rows are for `_start_gates`."""
    sql = (
        "SELECT DISTINCT q.queue_id, q.paused, q.max_running, q.running, q.start_rate_starts, q.start_rate_per_ms,"
        " q.start_level, q.start_level_at, a.application_id, a.max_running, a.running, a.start_rate_starts,"
        " a.start_rate_per_ms, a.start_level, a.start_level_at FROM orbit_task JOIN orbit_queue q"
        " ON q.queue_id = orbit_task.queue_id JOIN orbit_application a ON a.application_id = q.application_id"
        f" WHERE orbit_task.task_id IN ({dialect.placeholders(task_ids)})"
    )
    return sql, task_ids


def _start_gates(
    tx: Tx, rows: Sequence[tuple[Any, ...]], *, budgets_open: bool
) -> tuple[dict[str, _StartGates], dict[str, _StartGates]]:
    queues: dict[str, _StartGates] = {}
    applications: dict[str, _StartGates] = {}
    for queue_id, paused, q_max, q_running, q1, q2, q3, q4, app_id, a_max, a_running, a1, a2, a3, a4 in rows:
        q_budget, a_budget = StartBudget.of(q1, q2, q3, q4), StartBudget.of(a1, a2, a3, a4)
        queues[queue_id] = _StartGates(
            bool(paused),
            0 if q_max is None else max(0, q_running - q_max),
            None if q_budget is None else q_budget.left(tx.now_us) * budgets_open,
        )
        applications[app_id] = _StartGates(
            False,
            0 if a_max is None else max(0, a_running - a_max),
            None if a_budget is None else a_budget.left(tx.now_us) * budgets_open,
        )
    return queues, applications


def lease_end(row: TaskRow, now_us: int) -> int:
    """A running lease, the first included, reaches no further than deadline or attempt time-out plus the grace."""
    end = now_us + settings.ORBIT.lease_ms * US_PER_MS
    grace = settings.ORBIT.finish_grace_ms * US_PER_MS
    for limit in (row.deadline_at, row.attempt_timeout_at):
        if limit is not None:
            end = min(end, limit + grace)
    return end


# -- renew


def renew(items: Sequence[RenewItem], *, wait: bool = True) -> list[Result]:
    """Extends running leases and keeps the newest progress. However often a worker tells it, there are no more events
    of it than `PROGRESS_EVENTS_PER_LEASE`. LOST for whatever is not running under this very attempt and token.
    """
    if not items:
        return []

    def run(tx: Tx) -> list[Result]:
        return _renew_in(tx, items, wait=wait)

    return unit(run, on_unknown=lambda: unit(run))


def _renew_in(tx: Tx, items: Sequence[RenewItem], *, wait: bool) -> list[Result]:
    rows, passed_over = lock_now(tx, items, wait=wait)
    ledger = Ledger(tx)
    results: list[Result] = []
    renewed: set[str] = set()
    to_tell = {item.held.task_id for item in items if item.percent is not None and item.with_event}
    to_tell -= _told_enough(tx, rows, to_tell)
    for item in items:
        row = running_row(tx, rows, item.held)
        if row is None:
            locked = item.held.task_id in passed_over
            results.append(Result(item.held.attempt_id, Answer.LOCKED if locked else Answer.LOST))
            continue
        lease_until = max(lease_end(row, tx.now_us), row.lease_until or 0)
        progress = item.percent is not None
        is_news = progress and row.task_id in to_tell
        ledger.note(
            row,
            event=EventType.PROGRESS if is_news else None,
            data={"percent": item.percent, "message": item.message} if is_news else None,
            # An attempt that two connections renew at the same moment is written once.
            changes={} if item.held.attempt_id in renewed else {"lease_until": lease_until},
        )
        renewed.add(item.held.attempt_id)
        if progress:
            to_tell.discard(row.task_id)  # once in this unit
            ledger.note_attempt(item.held.attempt_id, progress_percent=item.percent, progress_message=item.message)
        results.append(
            Result(
                item.held.attempt_id,
                Answer.RENEWED,
                lease_until=lease_until,
                cancel_requested=row.cancel_requested_at is not None,
            )
        )
    ledger.flush()
    faults.point("renew.before_commit")
    return results


def _told_enough(tx: Tx, rows: Mapping[str, TaskRow], with_progress: set[str]) -> set[str]:
    """Those of the tasks whose running attempt left as many events of its progress as it may in the time of a lease."""
    task_ids = sorted(with_progress & rows.keys())
    if not task_ids:
        return set()
    found = tx.rows(
        f"SELECT task_id, event_id FROM orbit_event WHERE task_id IN ({dialect.placeholders(task_ids)})"
        " AND event_id > %s AND type = %s",
        [*task_ids, ids.id_floor(tx.now_us - settings.ORBIT.lease_ms * US_PER_MS), EventType.PROGRESS.value],
    )
    told = Counter(task_id for task_id, event_id in found if event_id > ids.id_floor(rows[task_id].started_at or 0))
    return {task_id for task_id, count in told.items() if count >= PROGRESS_EVENTS_PER_LEASE}


def lock_now(
    tx: Tx, items: Sequence[RenewItem] | Sequence[StepItem] | Sequence[FinishItem], *, wait: bool
) -> tuple[dict[str, TaskRow], set[str]]:
    """The tasks of those attempts, locked, and in the same packet what time it is once they are; and which of them
    others hold, where that is not waited for."""
    task_ids = sorted({item.held.task_id for item in items})
    locked, now = tx.queries(lock_query(tx, task_ids, skip_locked=not wait), tx.now_query())
    tx.saw_now(now[0][0])
    rows = by_id(locked)
    return rows, set() if wait else locked_by_others(tx, task_ids, rows)


def locked_by_others(tx: Tx, task_ids: Sequence[str], rows: Mapping[str, TaskRow]) -> set[str]:
    """Tasks that are there and were passed over. Asked only when some are missing, which is rare."""
    missing = [task_id for task_id in task_ids if task_id and task_id not in rows]
    if not missing:
        return set()
    found = tx.rows(f"SELECT task_id FROM orbit_task WHERE task_id IN ({dialect.placeholders(missing)})", missing)
    return {task_id for (task_id,) in found}


def running_row(tx: Tx, rows: dict[str, TaskRow], held: Held) -> TaskRow | None:
    """The row, if it is running under this attempt and token with a lease that has not run out."""
    row = rows.get(held.task_id)
    if row is None or row.namespace_id != held.namespace_id or row.state is not TaskState.RUNNING:
        return None
    if row.attempt_id != held.attempt_id or row.fencing_token != held.fencing_token:
        return None
    # An expired lease is over even before a sweep has noticed.
    return row if row.lease_until is not None and row.lease_until > tx.now_us else None


# -- finish


def finish(items: Sequence[FinishItem], *, wait: bool = True) -> list[Result]:
    """Records the outcomes of attempts.

    COMMITTED after the commit; ALREADY for a repeat of the very same report; LOST for everything late.
    """
    if not items:
        return []

    def run(tx: Tx) -> list[Result]:
        ledger = Ledger(tx)
        results = finish_in(ledger, items, wait=wait)
        ledger.flush()
        faults.point("finish.before_commit")
        return results

    # Safe to run again after a lost COMMIT: what it finished answers ALREADY with the same state and revision.
    results = unit(run, on_unknown=lambda: unit(run))
    faults.point("finish.committed")
    return results


def finish_in(ledger: Ledger, items: Sequence[FinishItem], *, wait: bool) -> list[Result]:
    """What `finish` does, in a unit whose ledger the caller flushes."""
    tx = ledger.tx
    rows, passed_over = lock_now(tx, items, wait=wait)
    lower = _queues_that_lower(tx, rows, items)
    results: list[Result] = []
    committed: dict[tuple[str, bytes], Result] = {}  # a repeat in the same message is a repeat too
    for item in items:
        row = running_row(tx, rows, item.held)
        repeated = committed.get((item.held.attempt_id, item.digest()))
        if item.held.task_id in passed_over:
            results.append(Result(item.held.attempt_id, Answer.LOCKED))
        elif repeated is not None:
            results.append(replace(repeated, answer=Answer.ALREADY))
        elif row is None:
            results.append(_finish_late(tx, ledger, item, rows))
        else:
            results.append(_finish_running(tx, ledger, item, row, lower))
            if results[-1].answer is Answer.COMMITTED:
                committed[item.held.attempt_id, item.digest()] = results[-1]
    return results


def _finish_running(tx: Tx, ledger: Ledger, item: FinishItem, row: TaskRow, lower: set[str]) -> Result:
    ending = ending_of(
        row.as_running(),
        item.report,
        now_us=tx.now_us,
        max_losses=settings.ORBIT.max_losses,
        random_unit=random.random(),  # noqa: S311 - jitter
        retryable=item.retryable,
        retry_after_ms=item.retry_after_ms,
    )
    if ending.invalid:
        message = "CANCELED is for attempts that were asked to stop (cancel, deadline or time-out); this one was not"
        if item.report is not Report.CANCELED:
            message = "a step is open: report first whether it happened (`step` with DONE or UNDONE)"
        return Result(item.held.attempt_id, Answer.INVALID, message=message)
    if (fault := None if item.wait is None else waits.fault_of(item.wait, tx.now_us)) is not None:
        return Result(item.held.attempt_id, Answer.INVALID, message=fault)
    started_at = row.started_at or tx.now_us
    ledger.end_attempt(item.held.attempt_id, ending.attempt_state, report_digest=item.digest(), error=item.error_json())
    if item.wait is not None and ending.event is EventType.WAITING:
        waits.suspend(ledger, row, item.wait)
    else:
        apply_ending(ledger, row, ending, result=item.result, error=item.error_json(), error_code=item.error_code,
                     lower_priority=row.queue_id in lower)  # fmt: skip
    ran = max(0, tx.now_us - started_at) / US_PER_SECOND
    tx.after_commit(lambda: telemetry.RUN_SECONDS.observe(ran))
    return Result(item.held.attempt_id, Answer.COMMITTED, state=row.state, revision=row.revision)


def _finish_late(tx: Tx, ledger: Ledger, item: FinishItem, rows: dict[str, TaskRow]) -> Result:
    """Not running under this attempt any more: a repeat, or too late. A late report is kept as evidence, once."""
    row = rows.get(item.held.task_id)
    attempt = tx.row(
        "SELECT fencing_token, state, report_digest FROM orbit_attempt WHERE attempt_id = %s AND task_id = %s",
        [item.held.attempt_id, item.held.task_id],
    )
    if row is None or row.namespace_id != item.held.namespace_id or attempt is None:
        return Result(item.held.attempt_id, Answer.LOST)
    token, _, digest = attempt
    if int(token) != item.held.fencing_token:
        return Result(item.held.attempt_id, Answer.LOST)
    if digest is not None and bytes(digest) == item.digest():
        return Result(item.held.attempt_id, Answer.ALREADY, state=row.state, revision=row.revision)
    report = {"outcome": item.report.name, "result": item.result, "error": item.error_json()}
    ledger.also(
        "UPDATE orbit_attempt SET late_report = %s, late_report_at = %s WHERE attempt_id = %s AND late_report IS NULL",
        [json.dumps(report, ensure_ascii=False), tx.now_us, item.held.attempt_id],
    )
    return Result(item.held.attempt_id, Answer.LOST)


_ORBIT_MESSAGES = {
    "WORKER_LOST": "the worker was lost and no attempt is left",
    "ATTEMPT_TIMEOUT": "the attempt took longer than attempt_timeout_ms",
    STEP_UNKNOWN: "a step had begun, and nobody knows whether it happened",
}


def apply_ending(
    ledger: Ledger,
    row: TaskRow,
    ending: Ending,
    *,
    result: str | None = None,
    error: str | None = None,
    error_code: str | None = None,
    lower_priority: bool = False,
) -> None:
    """Moves a RUNNING task as its ending says. Used for reports and for leases that ran out."""
    changes: dict[str, Any] = {"losses": ending.losses}
    if ending.state is TaskState.SUCCEEDED:
        # What an earlier attempt ended with is told by that attempt.
        changes |= {"result": "null" if result is None else result, "error": None, "error_code": None}
    elif ending.retry_at is not None:
        changes |= {"available_at": ending.retry_at, "cancel_requested_at": None}
        if lower_priority and row.tier == -row.priority and row.priority > STRICT_PRIORITY_MIN:
            changes |= {"priority": row.priority - 1, "tier": -(row.priority - 1)}
    if ending.state is not TaskState.SUCCEEDED:
        # What the worker reported of an attempt with an open step is told by the attempt.
        if ending.error_code is not None and (
            error is None or ending.state is TaskState.FAILED or ending.error_code == STEP_UNKNOWN
        ):
            details = recorded_steps.open_step_as_details(ledger.tx, row) if ending.error_code == STEP_UNKNOWN else None
            error_code = ending.error_code
            error = error_json(error_code, _ORBIT_MESSAGES[error_code], details)
        changes |= {"error": error, "error_code": error_code}
    data: dict[str, Any] = {"attempt": row.attempts}
    if error_code is not None:
        data["error_code"] = error_code
    ledger.move(row, ending.state, event=ending.event, data=data, changes=changes)


def _queues_that_lower(tx: Tx, rows: dict[str, TaskRow], items: Sequence[FinishItem]) -> set[str]:
    """Queues whose retries lose a priority level; asked only when something may be retried."""
    if all(item.report in (Report.SUCCEEDED, Report.WAITING) for item in items):
        return set()
    queue_ids = sorted({row.queue_id for row in rows.values()})
    if not queue_ids:
        return set()
    found = tx.rows(
        f"SELECT queue_id FROM orbit_queue WHERE queue_id IN ({dialect.placeholders(queue_ids)})"
        " AND retry_priority = %s",
        [*queue_ids, RetryPriority.LOWER.value],
    )
    return {queue_id for (queue_id,) in found}
