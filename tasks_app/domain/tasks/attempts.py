"""Starts, renews, finishes and releases attempts on behalf of workers.

Each item is checked against the attempt id and fencing token in the locked row of its task, so an older token is
refused however late it arrives. The items of one call share a transaction, and a bad item never affects the others.
With `wait=False`, an item whose task is locked by another transaction is answered LOCKED, and the caller tries again.
"""

import contextlib
import json
import random
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from django.conf import settings

from tasks_app import ids
from tasks_app.databases import crash_points, dialect
from tasks_app.databases.transactions import Query, Tx, run_idempotent_transaction
from tasks_app.domain.limits.gates import GATE_COLUMNS, Gate, gates_from
from tasks_app.domain.limits.quotas import spend_statement
from tasks_app.domain.tasks import steps, waits
from tasks_app.domain.tasks.rows import LockedTasks, TaskRow
from tasks_app.domain.tasks.transitions import Ledger
from tasks_app.domain.tenants.credentials import Principal, principal_of, principal_query
from tasks_app.errors import Unauthenticated
from tasks_app.instants import US_PER_MS, US_PER_SECOND
from tasks_app.limits import HORIZON_MS_MAX, PROGRESS_EVENTS_PER_LEASE, STRICT_PRIORITY_MIN
from tasks_app.models import Attempt
from tasks_app.observability import tallies, telemetry
from tasks_app.rules.attempt_items import Answer, FinishItem, Held, RenewItem, Result, Starter, StartItem, error_json
from tasks_app.rules.endings import ATTEMPT_TIMEOUT, STEP_UNKNOWN, WORKER_LOST, Ending, Report, ending_of
from tasks_app.states import Action, AttemptState, EventType, Lane, RetryPriority, TaskState

_BUDGET_RACES_MAX = 8
_UNSTARTED_CLAIMS_FREE = 20  # releases before a backoff applies; drains and lowered limits also cause releases
_ERROR_MESSAGES = {
    WORKER_LOST: "the worker was lost and no attempt is left",
    ATTEMPT_TIMEOUT: "the attempt took longer than attempt_timeout_ms",
    STEP_UNKNOWN: "a step had begun, and nobody knows whether it happened",
}


def locate(namespace_id: str, attempt_ids: Sequence[str], queue_scope: frozenset[str] | None = None) -> dict[str, str]:
    """Maps the ids of started attempts within the scope to task ids, for a connection that does not hold them."""
    started = Attempt.objects.filter(attempt_id__in=attempt_ids, task__namespace_id=namespace_id)
    if queue_scope is not None:
        started = started.filter(task__queue_id__in=sorted(queue_scope))
    return dict(started.values_list("attempt_id", "task_id"))


# -- start


def start(items: Sequence[StartItem], *, wait: bool = True) -> list[Result]:
    """Starts attempts. A worker may run a task only after STARTED. A repeated start is answered STARTED again."""
    if not items:
        return []
    for _ in range(_BUDGET_RACES_MAX):
        with contextlib.suppress(_BudgetSpent):
            results = run_idempotent_transaction(lambda tx: _start_in(tx, items, wait=wait, use_budgets=True))
            break
    else:  # Every try lost the race for a start budget, so tasks with a start rate are answered LIMITED.
        results = run_idempotent_transaction(lambda tx: _start_in(tx, items, wait=wait, use_budgets=False))
    crash_points.point("start.committed")
    return results


class _BudgetSpent(Exception):
    """Another transaction spent the start budget after this one had read it."""


@dataclass(slots=True)
class _StartLimits:
    """The limits of a queue or an application, as the starts of one transaction use them up."""

    over_limit: int  # reserved and running tasks beyond a lowered `max_running`
    budget: int | None  # starts left; None without a start rate
    paused: bool
    spent: int = 0


def _start_in(tx: Tx, items: Sequence[StartItem], *, wait: bool, use_budgets: bool) -> list[Result]:
    """Locks the tasks, reads their limits and the starters' credentials in the same round trip, and starts them."""
    task_ids = sorted({item.held.task_id for item in items})
    starters = sorted({item.starter for item in items}, key=lambda starter: starter.session_id)
    credentials = [principal_query(tx, starter.credential_id) for starter in starters]
    tasks = LockedTasks(tx, task_ids, wait=wait, also=[_limits_query(task_ids), *credentials])
    limit_rows, *principals = tasks.also_read
    consumers = {starter: consumer_of(tx, rows) for starter, rows in zip(starters, principals, strict=True)}
    queues: dict[str, _StartLimits] = {}
    applications: dict[str, _StartLimits] = {}
    for queue_id, application_id, paused, *gate_columns in limit_rows:
        queue, application = gates_from(gate_columns)
        queues[queue_id] = _start_limits(tx, queue, use_budgets=use_budgets, paused=paused)
        applications[application_id] = _start_limits(tx, application, use_budgets=use_budgets)
    return _Starts(tx, tasks, consumers, queues, applications).run(items)


def _start_limits(tx: Tx, gate: Gate, *, use_budgets: bool, paused: bool = False) -> _StartLimits:
    starts_left = None
    if gate.budget is not None:
        starts_left = gate.budget.left(tx.now_us) if use_budgets else 0
    return _StartLimits(over_limit=gate.excess, budget=starts_left, paused=paused)


class _Starts:
    """Starts the attempts of tasks that are already locked, within the limits of their queues and applications."""

    def __init__(
        self,
        tx: Tx,
        tasks: LockedTasks,
        consumers: Mapping[Starter, Principal | None],
        queues: Mapping[str, _StartLimits],
        applications: Mapping[str, _StartLimits],
    ) -> None:
        self._tx, self._tasks, self._consumers = tx, tasks, consumers
        self._queues, self._applications = queues, applications
        self._ledger = Ledger(tx)

    def run(self, items: Sequence[StartItem]) -> list[Result]:
        tx = self._tx
        with_steps = {
            row.task_id: item.starter.session_id
            for item in items
            if item.starter.knows_steps and (row := self._tasks.rows.get(item.held.task_id)) is not None and row.steps
        }
        too_long = steps.beyond_a_frame(tx, with_steps) if with_steps else set()
        results = [self._start(item, steps_fit=item.held.task_id not in too_long) for item in items]
        if fitting := with_steps.keys() - too_long:
            found = steps.for_workers(tx, fitting)
            results = [
                replace(result, steps=found.get(item.held.task_id, ())) if result.answer is Answer.STARTED else result
                for item, result in zip(items, results, strict=True)
            ]
        self._ledger.flush()
        self._spend("orbit_queue", "queue_id", self._queues)
        self._spend("orbit_application", "application_id", self._applications)
        crash_points.point("start.before_commit")
        return results

    def _start(self, item: StartItem, *, steps_fit: bool) -> Result:
        held = item.held
        row = self._tasks.rows.get(held.task_id)
        if row is None or row.namespace_id != held.namespace_id or row.fencing_token != held.fencing_token:
            return Result(held.attempt_id, Answer.LOCKED if held.task_id in self._tasks.busy else Answer.LEASE_LOST)
        if row.attempt_id != held.attempt_id:
            # The token matches but the reservation is gone: it ended before the task started.
            ended = {TaskState.CANCELED: Answer.CANCELED, TaskState.EXPIRED: Answer.EXPIRED}
            return Result(held.attempt_id, ended.get(row.state, Answer.LEASE_LOST))
        if row.state is TaskState.RUNNING:
            if not steps_fit:
                return Result(held.attempt_id, Answer.LIMITED)
            answer = Answer.STARTED if row.has_lease(self._tx.now_us) else Answer.LEASE_LOST
            return Result(held.attempt_id, answer, lease_until=row.lease_until)
        answer = self._admit(row, item.starter, steps_fit=steps_fit)
        if answer is Answer.STARTED:
            return Result(held.attempt_id, answer, lease_until=move_to_running(self._ledger, row, item.starter))
        if answer is Answer.EXPIRED:
            self._ledger.move(row, TaskState.EXPIRED, event=EventType.EXPIRED)
        else:
            self._ledger.move(row, TaskState.READY)
        return Result(held.attempt_id, answer)

    def _admit(self, row: TaskRow, starter: Starter, *, steps_fit: bool) -> Answer:
        """Counts the start of a reserved task against the budgets and returns STARTED, or returns why it cannot."""
        if not row.has_lease(self._tx.now_us):
            return Answer.LEASE_LOST
        consumer = self._consumers[starter]
        if consumer is None or consumer.namespace_id != row.namespace_id or not consumer.in_scope(row.queue_id):
            return Answer.LEASE_LOST
        if row.is_past_deadline(self._tx.now_us):
            return Answer.EXPIRED
        application, queue = self._applications[row.application_id], self._queues[row.queue_id]
        if queue.paused:
            return Answer.QUEUE_PAUSED
        for limits in (application, queue):
            if limits.over_limit > 0:
                limits.over_limit -= 1
                return Answer.LIMITED
        if application.spent == application.budget or queue.spent == queue.budget or not steps_fit:
            return Answer.LIMITED
        application.spent += 1
        queue.spent += 1
        return Answer.STARTED

    def _spend(self, table: str, key: str, limits_by_id: Mapping[str, _StartLimits]) -> None:
        for identity, limits in sorted(limits_by_id.items()):
            if limits.budget is not None and limits.spent:
                statement = spend_statement(table, key, identity, amount=limits.spent, now_us=self._tx.now_us)
                if self._tx.execute(*statement) != 1:
                    raise _BudgetSpent


def _limits_query(task_ids: Sequence[str]) -> Query:
    """Selects the gates of the queues and applications of these tasks."""
    sql = (
        f"SELECT DISTINCT q.queue_id, a.application_id, q.paused, {GATE_COLUMNS} FROM orbit_task JOIN orbit_queue q"
        " ON q.queue_id = orbit_task.queue_id JOIN orbit_application a ON a.application_id = q.application_id"
        f" WHERE orbit_task.task_id IN ({dialect.placeholders(task_ids)})"
    )
    return sql, task_ids


def consumer_of(tx: Tx, rows: Sequence[tuple[Any, ...]]) -> Principal | None:
    """Returns the principal in the rows of `principal_query`, if its credential is valid and may consume."""
    try:
        principal = principal_of(tx, rows)
    except Unauthenticated:
        return None
    return principal if principal.may(Action.WORKERS_CONSUME) else None


def move_to_running(ledger: Ledger, row: TaskRow, starter: Starter, changes: Mapping[str, Any] | None = None) -> int:
    """Moves a locked task to RUNNING, with further column `changes`, and returns the end of its lease."""
    now_us, number = ledger.tx.now_us, row.attempts + 1
    row.started_at = now_us  # the attempt time-out counts from here, and bounds the lease
    lease_until = _lease_end(row, now_us)
    ledger.move(
        row,
        TaskState.RUNNING,
        event=EventType.STARTED,
        data={"attempt": number, "worker_name": starter.worker_name},
        changes={**(changes or {}), "attempts": number, "started_at": now_us, "lease_until": lease_until},
    )
    ledger.begin_attempt(row, starter)
    waited = max(0, now_us - row.available_at)

    def count() -> None:
        telemetry.STARTED.inc()
        telemetry.WAIT_SECONDS.observe(waited / US_PER_SECOND)
        tallies.count(EventType.STARTED, row.queue_id, row.handler_ref, waited_us=waited)

    ledger.tx.after_commit(count)
    return lease_until


def _lease_end(row: TaskRow, now_us: int) -> int:
    """Returns when a lease granted now ends: no later than the deadline or attempt timeout plus the grace period."""
    end = now_us + settings.ORBIT.lease_ms * US_PER_MS
    for limit in (row.deadline_at, row.attempt_timeout_at):
        if limit is not None:
            end = min(end, limit + settings.ORBIT.finish_grace_ms * US_PER_MS)
    return end


# -- renew


def renew(items: Sequence[RenewItem], *, wait: bool = True) -> list[Result]:
    """Extends leases and stores the latest progress. An attempt that is no longer running is answered LOST."""
    return run_idempotent_transaction(lambda tx: _renew_in(tx, items, wait=wait)) if items else []


def _renew_in(tx: Tx, items: Sequence[RenewItem], *, wait: bool) -> list[Result]:
    tasks = LockedTasks(tx, {item.held.task_id for item in items}, wait=wait)
    ledger = Ledger(tx)
    results: list[Result] = []
    renewed: set[str] = set()
    reporting = {item.held.task_id for item in items if item.percent is not None and item.with_event}
    may_emit_progress = _below_progress_limit(tx, tasks.rows, reporting & tasks.rows.keys())
    for item in items:
        row, attempt_id = tasks.running(item.held), item.held.attempt_id
        if row is None:
            results.append(tasks.refusal(item.held))
            continue
        lease_until = max(_lease_end(row, tx.now_us), row.lease_until or 0)
        if attempt_id not in renewed:  # two connections may renew one attempt at the same moment
            renewed.add(attempt_id)
            ledger.note(row, changes={"lease_until": lease_until})
        if item.percent is not None:
            ledger.note_attempt(attempt_id, progress_percent=item.percent, progress_message=item.message)
            if row.task_id in may_emit_progress:
                may_emit_progress.remove(row.task_id)
                ledger.note(row, event=EventType.PROGRESS, data={"percent": item.percent, "message": item.message})
        canceled = row.cancel_requested_at is not None
        results.append(Result(attempt_id, Answer.RENEWED, lease_until=lease_until, cancel_requested=canceled))
    ledger.flush()
    crash_points.point("renew.before_commit")
    return results


def _below_progress_limit(tx: Tx, rows: Mapping[str, TaskRow], task_ids: set[str]) -> set[str]:
    """Returns the tasks whose attempt had fewer than `PROGRESS_EVENTS_PER_LEASE` events in the last lease period."""
    if not task_ids:
        return set()
    found = tx.rows(
        f"SELECT task_id, event_id FROM orbit_event WHERE task_id IN ({dialect.placeholders(task_ids)})"
        " AND event_id > %s AND type = %s",
        [*sorted(task_ids), ids.id_floor(tx.now_us - settings.ORBIT.lease_ms * US_PER_MS), EventType.PROGRESS.value],
    )
    events = Counter(task_id for task_id, event_id in found if event_id > ids.id_floor(rows[task_id].started_at or 0))
    return {task_id for task_id in task_ids if events[task_id] < PROGRESS_EVENTS_PER_LEASE}


# -- finish


def finish(items: Sequence[FinishItem], *, wait: bool = True) -> list[Result]:
    """Records the outcomes of attempts. Answers COMMITTED, ALREADY for a repeated report, or LOST for a late one."""
    if not items:
        return []

    def run(tx: Tx) -> list[Result]:
        ledger = Ledger(tx)
        results = finish_in(ledger, items, wait=wait)
        ledger.flush()
        crash_points.point("finish.before_commit")
        return results

    results = run_idempotent_transaction(run)
    crash_points.point("finish.committed")
    return results


def finish_in(ledger: Ledger, items: Sequence[FinishItem], *, wait: bool) -> list[Result]:
    """Like `finish`, in a transaction whose ledger the caller flushes."""
    tasks = LockedTasks(ledger.tx, {item.held.task_id for item in items}, wait=wait)
    may_retry = any(item.outcome not in (Report.SUCCEEDED, Report.WAITING) for item in items)
    queue_ids = {row.queue_id for row in tasks.rows.values()}
    lowering = _queues_lowering_priority(ledger.tx, queue_ids) if may_retry else set()
    results: list[Result] = []
    committed: dict[tuple[str, bytes], Result] = {}  # a report may be repeated within one message
    for item in items:
        digest = item.digest()
        if item.held.task_id in tasks.busy:
            result = tasks.refusal(item.held)
        elif (first := committed.get((item.held.attempt_id, digest))) is not None:
            result = replace(first, answer=Answer.ALREADY)
        elif (row := tasks.running(item.held)) is None:
            result = _finish_late(ledger, item, digest, tasks.rows.get(item.held.task_id))
        else:
            result = _finish_running(ledger, item, digest, row, lower_priority=row.queue_id in lowering)
        if result.answer is Answer.COMMITTED:
            committed[item.held.attempt_id, digest] = result
        results.append(result)
    return results


def _finish_running(ledger: Ledger, item: FinishItem, digest: bytes, row: TaskRow, *, lower_priority: bool) -> Result:
    tx, attempt_id = ledger.tx, item.held.attempt_id
    ending = _ending(tx, row, item.outcome, retryable=item.retryable, retry_after_ms=item.retry_after_ms)
    if ending.invalid:
        message = "CANCELED is for attempts that were asked to stop (cancel, deadline or time-out); this one was not"
        if item.outcome is not Report.CANCELED:
            message = "a step is open: report first whether it happened (`step` with DONE or UNDONE)"
        return Result(attempt_id, Answer.INVALID, message=message)
    if item.wait is not None and (item.wait.until or 0) > tx.now_us + HORIZON_MS_MAX * US_PER_MS:
        return Result(attempt_id, Answer.INVALID, message=f"wait.until must be at most {HORIZON_MS_MAX} ms ahead")
    ran = max(0, tx.now_us - (row.started_at or tx.now_us)) / US_PER_SECOND
    tx.after_commit(lambda: telemetry.RUN_SECONDS.observe(ran))
    ledger.end_attempt(attempt_id, ending.attempt_state, report_digest=digest, error=item.error_json())
    if item.wait is not None and ending.event is EventType.WAITING:
        waits.suspend(ledger, row, item.wait)
    else:
        _apply_ending(ledger, row, ending, item, lower_priority=lower_priority)
    return Result(attempt_id, Answer.COMMITTED, state=row.state, revision=row.revision)


def _finish_late(ledger: Ledger, item: FinishItem, digest: bytes, row: TaskRow | None) -> Result:
    """Handles a report for an attempt that has already ended. The first late report is stored for operators."""
    tx, held = ledger.tx, item.held
    sql = "SELECT fencing_token, report_digest FROM orbit_attempt WHERE attempt_id = %s AND task_id = %s"
    token, accepted = tx.row(sql, [held.attempt_id, held.task_id]) or (None, None)
    if row is None or row.namespace_id != held.namespace_id or token != held.fencing_token:
        return Result(held.attempt_id, Answer.LOST)
    if accepted is not None and bytes(accepted) == digest:
        return Result(held.attempt_id, Answer.ALREADY, state=row.state, revision=row.revision)
    report = {"outcome": item.outcome.name, "result": item.result, "error": item.error_json()}
    ledger.also(
        "UPDATE orbit_attempt SET late_report = %s, late_report_at = %s WHERE attempt_id = %s AND late_report IS NULL",
        [json.dumps(report, ensure_ascii=False), tx.now_us, held.attempt_id],
    )
    return Result(held.attempt_id, Answer.LOST)


def expire_lease(ledger: Ledger, row: TaskRow) -> None:
    """Ends the attempt of a locked RUNNING task whose lease has expired."""
    tx = ledger.tx
    assert row.attempt_id is not None
    ledger.end_attempt(row.attempt_id, AttemptState.LOST)
    ending = _ending(tx, row, Report.LEASE_ENDED)
    _apply_ending(ledger, row, ending, None, lower_priority=bool(_queues_lowering_priority(tx, [row.queue_id])))
    tx.after_commit(telemetry.LEASES_LOST.inc)


def _ending(tx: Tx, row: TaskRow, report: Report, **retry: Any) -> Ending:
    jitter, max_losses = random.random(), settings.ORBIT.max_losses  # noqa: S311 - jitter
    return ending_of(row.as_running(), report, now_us=tx.now_us, max_losses=max_losses, random_unit=jitter, **retry)


def _apply_ending(
    ledger: Ledger, row: TaskRow, ending: Ending, item: FinishItem | None, *, lower_priority: bool
) -> None:
    """Moves a RUNNING task to the state in `ending`. `item` is the worker's report, if there is one."""
    error, error_code = _error_to_store(row, ending, item)
    changes: dict[str, Any] = {"losses": ending.losses, "error": error, "error_code": error_code}
    if ending.state is TaskState.SUCCEEDED:
        result = item.result if item is not None else None
        changes |= {"result": result or "null", "error": None, "error_code": None}
    elif ending.retry_at is not None:
        changes |= {"available_at": ending.retry_at, "cancel_requested_at": None}
        if lower_priority:
            changes |= _one_priority_lower(row)
    data: dict[str, Any] = {"attempt": row.attempts}
    if error_code is not None:
        data["error_code"] = error_code
    ledger.move(row, ending.state, event=ending.event, data=data, changes=changes)


def _error_to_store(row: TaskRow, ending: Ending, item: FinishItem | None) -> tuple[str | None, str | None]:
    """Returns the task's error, as JSON, and its code. If Orbit's own error is used, the worker's becomes its cause."""
    reported, reported_code = (item.error_json(), item.error.code) if item and item.error else (None, None)
    own_code = ending.error_code
    prefer_own = reported is None or ending.state is TaskState.FAILED or own_code == STEP_UNKNOWN
    if not own_code or not prefer_own:
        return reported, reported_code
    details = steps.open_step_as_details(row.task_id) if own_code == STEP_UNKNOWN else None
    return error_json(own_code, _ERROR_MESSAGES[own_code], details, cause=reported), own_code


def _one_priority_lower(row: TaskRow) -> dict[str, int]:
    """Returns the changes that lower a task's priority by one, or none if it cannot be lowered."""
    is_ordered_by_priority = row.tier == -row.priority  # the claim index sorts by tier, lowest first
    if not is_ordered_by_priority or row.priority <= STRICT_PRIORITY_MIN:
        return {}
    priority = row.priority - 1
    return {"priority": priority, "tier": -priority}


def _queues_lowering_priority(tx: Tx, queue_ids: Collection[str]) -> set[str]:
    """Returns the queues in which a retry lowers the priority. Only STRICT namespaces have such queues."""
    if not queue_ids:
        return set()
    marks = dialect.placeholders(queue_ids)
    sql = f"SELECT queue_id FROM orbit_queue WHERE queue_id IN ({marks}) AND retry_priority = %s"
    return {queue_id for (queue_id,) in tx.rows(sql, [*sorted(queue_ids), RetryPriority.LOWER.value])}


# -- release


def release(items: Sequence[Held], *, wait: bool = True) -> list[Result]:
    """Requeues reserved tasks, and started ones whose offer was never sent, in their place. No attempt is counted."""
    return run_idempotent_transaction(lambda tx: release_in(tx, items, wait=wait)) if items else []


def release_in(tx: Tx, items: Sequence[Held], *, wait: bool = True) -> list[Result]:
    """Like `release`, inside the caller's transaction."""
    tasks = LockedTasks(tx, {item.task_id for item in items}, wait=wait)
    ledger = Ledger(tx)
    results: list[Result] = []
    for item in items:
        row = tasks.rows.get(item.task_id)
        if row is None or not row.is_held_by(item, TaskState.RUNNING if item.unsent else TaskState.RESERVED):
            results.append(tasks.refusal(item))
            continue
        if item.unsent:
            ledger.also("DELETE FROM orbit_attempt WHERE attempt_id = %s", [item.attempt_id])
            canceled = row.cancel_requested_at is not None
            ledger.move(
                row,
                TaskState.CANCELED if canceled else TaskState.READY,
                event=EventType.CANCELED if canceled else EventType.RETRY_SCHEDULED,
                data={"attempt": row.attempts, "reason": "NOT_DELIVERED"},
                changes={"attempts": row.attempts - 1},
            )
        else:
            ledger.move(row, TaskState.READY, changes=_release_backoff(tx, row))
        results.append(Result(item.attempt_id, Answer.RELEASED))
    ledger.flush()
    crash_points.point("release.before_commit")
    return results


def _release_backoff(tx: Tx, row: TaskRow) -> dict[str, Any]:
    """Returns the changes that delay a task that is claimed and released repeatedly. It keeps its place."""
    # Every claim takes a new token, so the tokens that led to neither an attempt nor a yield count the other claims.
    unstarted_claims = row.fencing_token - row.attempts - row.yields
    excess_claims = unstarted_claims - _UNSTARTED_CLAIMS_FREE
    # The delay grows like that of idle restarts, which begins after `IDLE_RESTARTS_FREE` of them.
    delay_us = waits.restart_interval_us(waits.IDLE_RESTARTS_FREE + excess_claims)
    if not delay_us:
        return {}
    # Claims do not see the YIELDED lane. The task returns to its own lane at `visible_at`.
    return {"lane": Lane.YIELDED.value, "visible_at": tx.now_us + delay_us}
