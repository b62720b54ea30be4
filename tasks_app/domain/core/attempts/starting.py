"""Decides whether a reserved task may start, and moves it to RUNNING.

Limits and credentials may have changed since the claim, so a start checks them again. The caller runs
`lock_and_authorize`, `start_all` and `flush_and_spend`, in that order.

The server tests a lease by the stored `lease_until`. The worker is told `granted_until`, which goes into
`Result.lease_until`. They differ only for a RUNNING task that `keeps_place`: its worker must stop it at its time limit,
but the stored lease continues, so that no task with its key or sequence starts while its code still runs.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from tasks_app.databases.dialect import Query
from tasks_app.databases.transactions import Tx
from tasks_app.domain.core.attempts.renewing import lease_end
from tasks_app.domain.core.ledger import restored
from tasks_app.domain.core.ledger.transitions import Ledger
from tasks_app.domain.core.records import inquiry_rows
from tasks_app.domain.core.records.rows import LockedTasks, TaskRow
from tasks_app.domain.limits import queue_limits
from tasks_app.domain.limits.queue_limits import QueueLimits
from tasks_app.domain.limits.quotas import lock_queue_rows
from tasks_app.domain.limits.start_limits import StartLimits
from tasks_app.domain.tenants.credentials import Principal, principal_of, principal_query
from tasks_app.domain.workflows.step_reads import StartingSteps
from tasks_app.errors import Unauthenticated
from tasks_app.instants import US_PER_SECOND
from tasks_app.observability import tallies, telemetry
from tasks_app.observability.task_metrics import recorder
from tasks_app.rules.attempt_items import Answer, Result, Starter, StartItem
from tasks_app.states import Action, EventType, TaskState


@dataclass(frozen=True, slots=True)
class Grants:
    queues: Mapping[str, QueueLimits] = field(default_factory=dict)
    consumers: Mapping[str, Principal | None] = field(default_factory=dict)  # by credential; None if it may not consume


@dataclass(frozen=True, slots=True)
class StartBatch:
    tasks: LockedTasks
    grants: Grants
    claim_rows: Sequence[Sequence[tuple[Any, ...]]]
    limits: StartLimits


def lock_and_authorize(
    tx: Tx,
    items: Sequence[StartItem],
    *,
    wait: bool,
    also_lock: Collection[str] = (),
    claim_queries: Sequence[Query] = (),
) -> StartBatch:
    """Locks the tasks, and reads limits and credentials in the same round trip.

    Without `wait`, tasks that another transaction has locked are skipped. If a claim follows in this transaction, its
    `claim_queries` share the round trip: the first reads its limits, and the others its candidates, for `claim_rows`.
    """
    if not items:
        return _lock_without_starts(tx, also_lock, claim_queries, wait=wait)
    task_ids = sorted({item.ref.task_id for item in items})
    credential_ids = sorted({item.starter.credential_id for item in items})
    queries = [queue_limits.of_tasks_query(tx, task_ids)]
    queries += [principal_query(tx, credential_id) for credential_id in credential_ids]
    claim_index_reads = claim_queries[1:]  # Limits are read for the starts anyway.
    # `with_clock` replaces the query for the time. The query for the limits reads it, and `by_queue` sets it in `tx`.
    tasks = LockedTasks(tx, {*task_ids, *also_lock}, wait=wait, with_clock=[*queries, *claim_index_reads])
    limit_rows, *principal_rows = tasks.also_read[: len(queries)]
    limits = queue_limits.by_queue(tx, limit_rows)
    consumers = {
        credential_id: authorized_consumer(tx, rows)
        for credential_id, rows in zip(credential_ids, principal_rows, strict=True)
    }
    start_limits = StartLimits()
    start_limits.load(tx, limits, [tasks.rows[task_id] for task_id in task_ids if task_id in tasks.rows])
    return StartBatch(tasks, Grants(limits, consumers), tasks.also_read[len(queries) :], start_limits)


def _lock_without_starts(
    tx: Tx, task_ids: Collection[str], claim_queries: Sequence[Query], *, wait: bool
) -> StartBatch:
    tasks = LockedTasks(tx, task_ids, wait=wait, with_clock=claim_queries)
    limit_rows, *claim_rows = tasks.also_read  # Without `claim_queries`, the only result is the clock.
    limits = queue_limits.by_queue(tx, limit_rows) if claim_queries else {}
    return StartBatch(tasks, Grants(limits), claim_rows, StartLimits())


def authorized_consumer(tx: Tx, rows: Sequence[tuple[Any, ...]]) -> Principal | None:
    try:
        principal = principal_of(tx, rows)
    except Unauthenticated:
        return None
    return principal if principal.may(Action.WORKERS_CONSUME) else None


def start_all(ledger: Ledger, batch: StartBatch, items: Sequence[StartItem]) -> list[Result]:
    """A session's results travel in one frame, so a task whose recorded steps do not fit is answered LIMITED."""
    steps = StartingSteps(ledger.tx, batch.tasks, items)
    return steps.add_to([_start_one(ledger, batch, item, steps) for item in items])


def start_successor(ledger: Ledger, batch: StartBatch, item: StartItem) -> Result | None:
    """Starts the task in the transaction of a finish, or returns None if it needs a start of its own.

    That is so for a task with steps or a rate limit, whose start could delay or fail the finishes.
    """
    if _needs_separate_start(batch, item):
        return None
    return _start_one(ledger, batch, item, steps=None)


def _needs_separate_start(batch: StartBatch, item: StartItem) -> bool:
    row = batch.tasks.rows.get(item.ref.task_id)
    if row is None:
        return item.ref.task_id in batch.tasks.busy
    return bool(row.steps) or batch.limits.has_rate(row)


def _start_one(ledger: Ledger, batch: StartBatch, item: StartItem, steps: StartingSteps | None) -> Result:
    ref = item.ref
    steps_fit = steps is None or ref.task_id not in steps.too_large
    row = batch.tasks.rows.get(ref.task_id)
    if row is None or row.namespace_id != ref.namespace_id or row.fencing_token != ref.fencing_token:
        is_locked = ref.task_id in batch.tasks.busy
        return Result(ref.attempt_id, Answer.LOCKED if is_locked else Answer.LEASE_LOST)
    if row.attempt_id != ref.attempt_id:
        # The token matches but the reservation is gone: it ended before the task started.
        ended = {TaskState.CANCELED: Answer.CANCELED, TaskState.EXPIRED: Answer.EXPIRED}
        return Result(ref.attempt_id, ended.get(row.state, Answer.LEASE_LOST))
    if row.state is TaskState.RUNNING:  # A repeated start changes nothing, whatever its answer.
        if not steps_fit:
            return Result(ref.attempt_id, Answer.LIMITED)
        answer = Answer.STARTED if row.granted_until > ledger.tx.now_us else Answer.LEASE_LOST
        return Result(ref.attempt_id, answer, lease_until=row.granted_until)
    answer = _admit(ledger, batch, row, item.starter, steps_fit=steps_fit)
    if answer is Answer.STARTED:
        # The task may have run before a restore, and its reconcile function must check that first. That ends
        # the reservation, so the worker is told that its lease is lost. The start still counts against the budgets.
        if inquiry_rows.is_needed_before_start(row, item.starter):
            restored.make_unknown(ledger, row)
            return Result(ref.attempt_id, Answer.LEASE_LOST)
        if row.fairness_key is not None and batch.limits.key_has_rate(row.queue_id, row.fairness_key):
            ledger.keys.of(row.queue_id, row.fairness_key).starts += 1  # The flush spends the key's budget.
        lease_until = move_to_running(ledger, row, item.starter)
        return Result(ref.attempt_id, answer, lease_until=lease_until)
    if answer is Answer.EXPIRED:
        ledger.move(row, TaskState.EXPIRED, event=EventType.EXPIRED)
    else:
        ledger.move(row, TaskState.READY, changes=None if steps is None else steps.changes_on_refusal(row.task_id))
    return Result(ref.attempt_id, answer)


def _admit(ledger: Ledger, batch: StartBatch, row: TaskRow, starter: Starter, *, steps_fit: bool) -> Answer:
    """Counts a start against the budgets and returns STARTED, or returns why the task cannot start."""
    tx = ledger.tx
    if not row.has_lease(tx.now_us):
        return Answer.LEASE_LOST
    consumer = batch.grants.consumers[starter.credential_id]
    if consumer is None or consumer.namespace_id != row.namespace_id or not consumer.in_scope(row.queue_id):
        return Answer.LEASE_LOST
    if row.is_past_deadline(tx.now_us):
        return Answer.EXPIRED
    queue = batch.grants.queues[row.queue_id]
    if queue.paused:
        return Answer.QUEUE_PAUSED
    if row.handler_ref in queue.paused_handlers:
        return Answer.LIMITED
    if queue.held_until or ledger.holds.covers(row.queue_id, row.fairness_key):
        return Answer.LIMITED
    # Even a refused task goes through `admit`: if a limit is exceeded, giving up its reservation reduces the excess.
    return Answer.STARTED if batch.limits.admit(row, is_refused=not steps_fit) else Answer.LIMITED


def move_to_running(ledger: Ledger, row: TaskRow, starter: Starter, changes: Mapping[str, Any] | None = None) -> int:
    """Begins the attempt, and returns when the worker must stop unless it renews the lease."""
    now_us, number = ledger.tx.now_us, row.attempts + 1
    row.started_at = now_us  # the attempt timeout counts from here, and bounds the lease
    lease_until = lease_end(row, now_us)
    ledger.move(
        row,
        TaskState.RUNNING,
        event=EventType.STARTED,
        data={"attempt": number, "worker_name": starter.worker_name},
        changes={**(changes or {}), "attempts": number, "started_at": now_us, "lease_until": lease_until},
    )
    ledger.begin_attempt(row, starter)
    waited_us = max(0, now_us - row.available_at)

    def record_metrics() -> None:
        telemetry.STARTED.inc()
        recorder.waited((row.queue_id, row.handler_ref), waited_us / US_PER_SECOND)
        tallies.count(EventType.STARTED, row.queue_id, row.handler_ref, waited_us=waited_us)

    ledger.tx.after_commit(record_metrics)
    return row.granted_until


def flush_and_spend(ledger: Ledger, batch: StartBatch) -> None:
    """Writes the changes, and spends the budgets. Raises BudgetConflict or KeyLimit after a lost race."""
    queues_to_spend_from = batch.limits.queues_to_spend_from
    if queues_to_spend_from and ledger.changed_queues:
        # Queues must be locked before applications, but the last flush locks applications before `spend` updates
        # queues.
        ledger.flush(is_last=False)
        lock_queue_rows(ledger.tx, queues_to_spend_from | ledger.changed_queues)
    ledger.flush()
    batch.limits.spend(ledger.tx)
