"""Locks the tasks that a claim has chosen, checks what the index cannot show, and assigns them to the session.

If the request has a `starter`, the claim also starts the tasks where it can, which saves the worker a round trip.
If the offer is then lost, a task that is safe to repeat is retried, but any other becomes UNKNOWN without having run.
For a free slot of a worker that has just answered, that risk is the same as after its own `start`. Other unsafe
starts keep slots busy in a backlog of short tasks, and their number is limited (docs/internals/decisions/dispatch.md).
"""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from django.conf import settings

from tasks_app import ids
from tasks_app.databases.transactions import Tx
from tasks_app.domain.core.attempts.starting import Grants, authorized_consumer, move_to_running
from tasks_app.domain.core.claims.capacity import Capacity
from tasks_app.domain.core.claims.crash_isolation import CrashIsolation, can_survive_loss
from tasks_app.domain.core.claims.lookahead import Line
from tasks_app.domain.core.claims.values import ClaimRequest, Offer
from tasks_app.domain.core.ledger.statements import UnwrittenTask
from tasks_app.domain.core.ledger.transitions import Ledger
from tasks_app.domain.core.records import late_attempts
from tasks_app.domain.core.records.rows import TASK_COLUMNS, TaskRow, from_columns
from tasks_app.domain.limits import resource_keys
from tasks_app.domain.merging import earlier_runs
from tasks_app.domain.tenants.credentials import Principal, principal_query
from tasks_app.instants import US_PER_MS
from tasks_app.rules.attempt_items import UNDECLARED, Starter
from tasks_app.states import EventType, Lane, RetryMode, TaskState


class LockedCandidates(NamedTuple):
    unassigned: list[Offer]  # in the order in which the tasks were chosen
    consumer: Principal | None  # None unless there is a starter whose credential may run tasks
    passed: list[str]


def lock_tasks(ledger: Ledger, request: ClaimRequest, lines: Sequence[Line], grants: Grants) -> LockedCandidates:
    """Locks the first tasks of each line that are still claimable, skipping those that others have locked."""
    unwritten = ledger.unwritten
    chosen = [candidate.task_id for line in lines for candidate in line.candidates[: line.wanted]]
    new_offers = [_offer_of_new(unwritten[task_id]) for task_id in chosen if task_id in unwritten]
    stored_lines = [line.without(unwritten) for line in lines]
    locked = _lock_stored(ledger.tx, request, [line for line in stored_lines if line.wanted], grants)
    if new_offers:
        places = {task_id: place for place, task_id in enumerate(chosen)}
        locked.unassigned.extend(new_offers)
        locked.unassigned.sort(key=lambda offer: places.get(offer.task.task_id, len(places)))
    return locked


def _lock_stored(tx: Tx, request: ClaimRequest, lines: Sequence[Line], grants: Grants) -> LockedCandidates:
    # The first column is the database's time. SQLite has no expression for it, and gets a 0.
    columns = (
        f"{tx.dialect.now_us_sql or 0}, {TASK_COLUMNS}, payload, payload_version,"
        " (SELECT resource_key FROM orbit_resource_key k WHERE k.resource_ref = orbit_task.resource_ref),"
        " traceparent, (SELECT p.queue_id FROM orbit_task p WHERE p.task_id = orbit_task.parent_task_id)"
    )
    claimable = f"state = 'READY' AND lane IN ({Lane.OPEN.value}, {Lane.KEYED.value})"
    wanted = [([candidate.task_id for candidate in line.candidates], line.wanted) for line in lines]
    locks = [tx.dialect.lock_first(columns, "orbit_task", "task_id", line, claimable, count) for line, count in wanted]
    results, consumer = _send_with_credential(tx, locks, request.starter, grants)

    locked = LockedCandidates(unassigned=[], consumer=consumer, passed=[])
    for (task_ids, count), rows in zip(wanted, results, strict=True):
        # An attempt may have ended or a deadline passed since the limits were read.
        tx.set_now(max((now_us for now_us, *_ in rows), default=0), again=True)
        offers = {offer.task.task_id: offer for offer in map(_offer_from, rows)}
        for task_id in task_ids:
            if task_id in offers:
                locked.unassigned.append(offers.pop(task_id))
            # A statement stops once it has `count` rows. So it has failed to lock this task if it locked a later one or
            # found too few.
            elif offers or len(rows) < count:
                locked.passed.append(task_id)
    return locked


def _send_with_credential(
    tx: Tx, queries: Sequence[tuple[str, Sequence[Any]]], starter: Starter | None, grants: Grants
) -> tuple[Sequence[Sequence[tuple[Any, ...]]], Principal | None]:
    """Runs the queries, and reads the starter's credential in the same round trip unless `grants` has it.

    Returns their rows, and the `consumer` of `LockedCandidates`.
    """
    credential_id = "" if starter is None else starter.credential_id
    must_read_credential = bool(credential_id) and credential_id not in grants.consumers
    if not must_read_credential:
        return tx.queries(*queries), grants.consumers.get(credential_id)
    *results, principal_rows = tx.queries(*queries, principal_query(tx, credential_id))
    return results, authorized_consumer(tx, principal_rows)


def _offer_from(row: Sequence[Any]) -> Offer:
    _, *task_columns, payload, payload_version, resource_key, traceparent, parent_queue_id = row
    task = from_columns(task_columns)
    return Offer(task, payload, payload_version, resource_key, traceparent, parent_queue_id)


def _offer_of_new(new: UnwrittenTask) -> Offer:
    """A task that is claimed unwritten has no resource key and no parent."""
    return Offer(new.task, new.columns["payload"], new.columns["payload_version"], None, new.columns["traceparent"])


def assign_tasks(
    ledger: Ledger,
    request: ClaimRequest,
    locked: LockedCandidates,
    capacity: Capacity,
    permits: resource_keys.Permits,
    isolation: CrashIsolation,
) -> list[Offer]:
    """Reserves or starts the locked tasks that may run now, and subtracts them from `capacity`."""
    permits.lock({offer.task.resource_ref for offer in locked.unassigned if offer.task.resource_ref is not None})
    too_early = _waiting_for_other_runs(ledger, locked.unassigned)
    assigned: list[Offer] = []
    for offer in locked.unassigned:
        task = offer.task
        if task.is_past_deadline(ledger.tx.now_us):
            ledger.move(task, TaskState.EXPIRED, event=EventType.EXPIRED)
            continue
        if task.task_id in too_early:
            isolation.postpone(task)  # It need not be a suspect, but gets the same random delay.
            continue
        # A slow key's task must wait for a free slot, and no later task may overtake it.
        if capacity.fairness.lacks_free_slot(task):
            capacity.fairness.needs_free_slot = True
            break
        if not capacity.is_open(task.queue_id):  # The queue's limits allow no more.
            continue
        if not isolation.admit(task):
            continue
        if task.resource_ref is not None and not permits.acquire(task.resource_ref, task.task_id):
            continue
        may_start = _may_start(task, request, locked.consumer, capacity)
        if may_start and task.retry_mode == RetryMode.SAFE:
            may_start = _may_start_safe_task(task, request, capacity)
        elif may_start:
            offer, may_start = _as_unsafe_start(offer, request, capacity)
        _assign(ledger, task, request.claimant.session_id, request.starter if may_start else None)
        capacity.subtract(task)
        isolation.note_assigned(task)
        if task.fairness_key is None and task.queue_id in capacity.fairness.queues:
            ledger.keys.note_claim(task.queue_id, None)  # The tasks without a fairness key take turns like one key.
        assigned.append(replace(offer, is_limited=True) if capacity.limits.is_limited(task) else offer)
    return assigned


def _waiting_for_other_runs(ledger: Ledger, offers: Sequence[Offer]) -> set[str]:
    """Returns the tasks whose lost attempt, or a task with the same debounce or unique key, may still run."""
    tasks = [offer.task for offer in offers if not offer.task.is_past_deadline(ledger.tx.now_us)]
    return late_attempts.waiting_for_earlier_run(ledger.tx, tasks) | earlier_runs.must_wait(ledger, tasks)


def _may_start(task: TaskRow, request: ClaimRequest, consumer: Principal | None, capacity: Capacity) -> bool:
    """Whether the claim could record the task's start, whatever the risk that its offer is lost."""
    if request.starter is None or consumer is None or not consumer.in_scope(task.queue_id):
        return False
    if request.starter.reconciles(task.handler_ref):
        return False  # A lost offer would make it UNKNOWN even if it is SAFE, and unsafe starts exclude it too.
    # Only a separate `start` counts against rate limits and sends recorded steps.
    return not capacity.limits.has_start_rate and not task.steps


def _may_start_safe_task(task: TaskRow, request: ClaimRequest, capacity: Capacity) -> bool:
    if not request.starts_ahead or _would_run_at_once(request, capacity):
        return True
    # The task may wait for a slot in the worker's reserve. If the worker is lost meanwhile, the attempt counts.
    return can_survive_loss(task) and _may_wait_as_running(task, capacity)


def _as_unsafe_start(offer: Offer, request: ClaimRequest, capacity: Capacity) -> tuple[Offer, bool]:
    """Returns the offer, and whether the claim may start its task, which is not safe to repeat."""
    task, starts, starter = offer.task, request.unsafe_starts, request.starter
    if starts is None or starter is None:
        return offer, False
    if _would_run_at_once(request, capacity):
        starts.tasks.append(task)
        return replace(offer, suits_unsafe_start=True), True
    if starts.may_withhold and _suits_unsafe_start(task, starter) and _may_wait_as_running(task, capacity):
        # The connection counts such offers, even reserved ones, and shrinks its reserve if they are the majority.
        return replace(offer, suits_unsafe_start=True), starts.admit(task)
    return offer, False


def _would_run_at_once(request: ClaimRequest, capacity: Capacity) -> bool:
    has_free_slot = capacity.fairness.free_slots > 0
    return has_free_slot and request.unsafe_starts is not None and request.unsafe_starts.is_alive()


def _may_wait_as_running(task: TaskRow, capacity: Capacity) -> bool:
    """Whether a wait for a slot would use up no timeout or deadline, and occupy no resource key or scarce permit."""
    has_time_limit = task.attempt_timeout_ms is not None or task.deadline_at is not None
    return not has_time_limit and task.resource_ref is None and not capacity.limits.is_limited(task)


def _suits_unsafe_start(task: TaskRow, starter: Starter) -> bool:
    """Whether a crash before the task runs would only make it UNKNOWN.

    An atomic task is not SAFE unless it has `retry`. A crash would use up its only attempt, and so fail it. With a
    sequence, or a resource, unique or debounce key, other tasks would wait for an operator. A handler is UNDECLARED if
    it is not atomic and has no reconcile function.
    """
    return not task.excludes_others and starter.declarations.get(task.handler_ref, UNDECLARED) == UNDECLARED


def _assign(ledger: Ledger, task: TaskRow, session_id: str, starter: Starter | None) -> None:
    now_us = ledger.tx.now_us
    token = task.fencing_token + 1
    changes = {"attempt_id": ids.new_id(now_us), "session_id": session_id, "fencing_token": token}
    if starter is not None:
        move_to_running(ledger, task, starter, changes)
    else:
        changes["lease_until"] = now_us + settings.ORBIT.reservation_ms * US_PER_MS
        ledger.move(task, TaskState.RESERVED, changes=changes)
