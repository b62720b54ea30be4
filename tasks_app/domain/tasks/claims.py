"""Claims tasks: reserves the next ones for a worker session, or starts them immediately.

One transaction checks every condition: the queue is not paused, the queue and the application are within `max_running`
and their start rates, the worker has the handler, the deadline has not passed, and the resource key has a free permit.
The counters are updated last. If they would exceed a limit, the whole claim is rolled back.

Tasks are ordered by one index. A claim does one seek for each (queue, lane, handler) that the session can serve and
merges the results (docs/internals/decisions/claim-index.md). It reads ids without locks, locks those rows with SKIP
LOCKED, and changes them with a guarded update.
"""

import contextlib
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum
from typing import Any, NamedTuple

from django.conf import settings

from tasks_app import ids
from tasks_app.databases import crash_points, dialect
from tasks_app.databases.transactions import Query, Tx, reading, run_transaction
from tasks_app.domain.limits import resource_keys as resources
from tasks_app.domain.limits.gates import GATE_COLUMNS, HAS_FREE_PERMIT_SQL, Gate, gates_from
from tasks_app.domain.limits.quotas import RunningLimit, StartBudget
from tasks_app.domain.tasks.attempts import consumer_of, move_to_running
from tasks_app.domain.tasks.rows import TASK_COLUMNS, TaskRow, from_columns
from tasks_app.domain.tasks.transitions import Ledger
from tasks_app.domain.tenants.credentials import Principal, principal_query
from tasks_app.instants import US_PER_MS
from tasks_app.models import Task
from tasks_app.observability import telemetry
from tasks_app.rules.attempt_items import Claimant, Starter
from tasks_app.states import EventType, Lane, RetryMode, TaskState

_DIRECT_SEEKS_MAX = 4  # with more index seeks than this, a claim first finds out which of them have rows
_ROUNDS_MAX = 64  # index reads per claim; each skips the tasks that had expired or were locked in earlier rounds
_RETRIES_MAX = 4  # tries of a claim that keeps losing the race for the last permit


class EmptyReason(Enum):
    """Why a claim found nothing: the first condition that was not met."""

    NO_WORK = "no_work"
    QUEUE_PAUSED = "queue_paused"
    APPLICATION_LIMIT = "application_limit"
    QUEUE_LIMIT = "queue_limit"
    START_RATE = "start_rate"


class Candidate(NamedTuple):
    """A claimable task as the index shows it. Candidates sort in the order in which they are claimed."""

    tier: int
    dispatch_at: int
    available_at: int
    task_id: str
    queue_id: str


_Seek = tuple[str, int, int]  # queue, lane, handler
_Ranges = dict[tuple[str, int], Sequence[int]]  # queue, lane -> the handlers that may have work there, sorted
_Rows = Sequence[tuple[Any, ...]]
# (candidates, limit, weights by queue, how many of `limit` may have a priority above 0)
Allocate = Callable[[Sequence[Candidate], int, Mapping[str, int], int], list[Candidate]]


def in_order(
    candidates: Sequence[Candidate], limit: int, weights: Mapping[str, int], urgent_limit: int
) -> list[Candidate]:
    """The default allocation: index order. STRICT namespaces use one that shares a tier among queues by weight."""
    return _cap_urgent(sorted(candidates), urgent_limit)[:limit]


def _cap_urgent(candidates: Sequence[Candidate], urgent_limit: int) -> list[Candidate]:
    """Keeps only the first `urgent_limit` urgent candidates, and all others. The candidates must be sorted."""
    urgent = [candidate for candidate in candidates if candidate.tier < 0]
    beyond = {candidate.task_id for candidate in urgent[urgent_limit:]}
    return [candidate for candidate in candidates if candidate.task_id not in beyond]


@dataclass(frozen=True, slots=True)
class ClaimOrder:
    """A session's request for up to `limit` tasks.

    `queue_ids` is one queue in an AGED namespace, and all of the session's queues in a STRICT one.
    `urgent_limit` is how many of the tasks may have a priority above 0 (see `normal_reserved_slots`); None means all.
    `starter` is set if the session runs its offers immediately. Tasks that are safe to retry are then started in the
    transaction that claims them.
    """

    claimant: Claimant
    queue_ids: tuple[str, ...]
    limit: int
    urgent_limit: int | None = None
    allocate: Allocate = in_order
    starter: Starter | None = None


@dataclass(frozen=True, slots=True)
class Offer:
    """A committed reservation (or running attempt, see `ClaimOrder.starter`), with what the worker needs to run it."""

    task: TaskRow
    payload: str
    payload_version: str
    resource_key: str | None
    traceparent: str | None
    parent_queue_id: str | None = None  # None without a parent, or if that was pruned


@dataclass(frozen=True, slots=True)
class ClaimOutcome:
    offers: tuple[Offer, ...]
    reason: EmptyReason | None = None  # set when nothing was claimed
    retry_at: int | None = None  # when the start rate that blocked the claim allows another start, if known
    look_again: bool = False  # more tasks may be claimable right now
    is_unlimited: bool = False  # no limit or resource key applied, so the end of a task frees no other one


def claim(order: ClaimOrder) -> ClaimOutcome:
    """Reserves or starts up to `order.limit` tasks for the session, in order, or says why it found none.

    If COMMIT is not answered, the reservations are looked up by attempt id; if that fails too, their leases expire.
    """
    with telemetry.CLAIM_SECONDS.time():
        outcome = _claim(order)
    count(outcome)
    crash_points.point("claim.committed")
    return outcome


def count(outcome: ClaimOutcome) -> None:
    """Records a claim in the metrics."""
    telemetry.CLAIMS.labels(result="claimed" if outcome.offers else str(outcome.reason and outcome.reason.value)).inc()
    telemetry.CLAIMED.inc(len(outcome.offers))


def _claim(order: ClaimOrder) -> ClaimOutcome:
    if not order.claimant.handler_refs or not order.queue_ids or order.limit < 1:
        return ClaimOutcome((), EmptyReason.NO_WORK)
    unconfirmed: Sequence[Offer] = ()  # looked up if COMMIT gets no reply

    def run(tx: Tx) -> ClaimOutcome:
        nonlocal unconfirmed
        ledger = Ledger(tx)
        outcome = claim_in(ledger, order)
        unconfirmed = outcome.offers
        ledger.flush()
        crash_points.point("claim.before_commit")
        return outcome

    for _ in range(_RETRIES_MAX):
        with contextlib.suppress(RunningLimit):  # another node took the last permits between our read and our update
            return run_transaction(run, on_unknown=lambda: confirmed(unconfirmed))
    return ClaimOutcome((), EmptyReason.QUEUE_LIMIT)


def confirmed(reserved: Sequence[Offer]) -> ClaimOutcome:
    """Returns the offers that were committed. Call it after the COMMIT of a claim got no reply."""
    # The locking read waits for the lost transaction to end.
    tasks = Task.objects.filter(task_id__in=[offer.task.task_id for offer in reserved]).select_for_update()
    present = run_transaction(lambda tx: set(tasks.values_list("attempt_id", flat=True)))
    offers = tuple(offer for offer in reserved if offer.task.attempt_id in present)
    return ClaimOutcome(offers, EmptyReason.NO_WORK, look_again=True)


@dataclass(slots=True)
class _Capacity:
    """How many tasks may be reserved now, in total and per open queue, and why the other queues are closed."""

    limit: int = 0
    by_queue: dict[str, int] = field(default_factory=dict)
    weights: dict[str, int] = field(default_factory=dict)
    reason: EmptyReason | None = None
    retry_at: int | None = None
    has_budgets: bool = False  # the application or a queue has a start rate
    has_limits: bool = False  # the application or a queue has a `max_running`

    @property
    def open_queues(self) -> list[str]:
        return [queue_id for queue_id, free in self.by_queue.items() if free > 0]


def claimable(tx: Tx, order: ClaimOrder) -> tuple[list[Candidate], dict[str, int]]:
    """Returns what `order` could claim now, in order, and each queue's capacity. Locks and changes nothing."""
    capacity = _capacity(Ledger(tx), order, tx.rows(*_gates_query(tx, order)))
    if capacity.limit < 1:
        return [], {}
    urgent_limit = order.limit if order.urgent_limit is None else order.urgent_limit
    return _cap_urgent(
        _candidates(tx, order, capacity, capacity.limit, urgent_limit, set()), urgent_limit
    ), capacity.by_queue


def queues_with_work(queue_ids: Collection[str]) -> list[str]:
    """Returns the queues that are neither paused nor full and have a task that some worker could claim."""
    wanted = sorted(queue_ids)
    if not wanted:
        return []
    with reading() as tx:
        index = dialect.force_index(tx.connection, "task_to_claim")
        # A scalar subquery: as an EXISTS it may be turned into a join that reads the whole queue.
        has_work = " OR ".join(
            f"(SELECT 1 FROM orbit_task{index} WHERE queue_id = q.queue_id AND state = %s AND lane = %s LIMIT 1) = 1"
            for _ in (Lane.OPEN, Lane.KEYED)
        )
        rows = tx.rows(
            "SELECT q.queue_id FROM orbit_queue q JOIN orbit_application a ON a.application_id = q.application_id"
            f" WHERE q.queue_id IN ({dialect.placeholders(wanted)}) AND {HAS_FREE_PERMIT_SQL} AND ({has_work})",
            [*wanted, TaskState.READY.value, Lane.OPEN.value, TaskState.READY.value, Lane.KEYED.value],
        )
    return [queue_id for (queue_id,) in rows]


def claim_in(ledger: Ledger, order: ClaimOrder, *, wait: bool = True) -> ClaimOutcome:
    """Like `claim`, inside a transaction whose ledger the caller flushes.

    With `wait=False`, a task is skipped if another transaction has locked its resource key.
    """
    tx = ledger.tx
    urgent_left = order.limit if order.urgent_limit is None else order.urgent_limit
    capacity, index_rows = _first_read(ledger, order, urgent_left)
    if capacity.limit < 1:
        return ClaimOutcome((), capacity.reason or EmptyReason.NO_WORK, capacity.retry_at)
    permits: dict[int, int | None] = {}  # free permits by resource key; None if another transaction locked the key
    tried: set[str] = set()  # the tasks that earlier rounds tried to lock
    reserved: list[Offer] = []
    for _ in range(_ROUNDS_MAX):
        wanted = capacity.limit - len(reserved)
        if tried:
            candidates = _candidates(tx, order, capacity, wanted, urgent_left, tried)
        else:
            candidates = _eligible(index_rows, capacity.open_queues, wanted, urgent_left, tried)
        chosen = order.allocate(candidates, wanted, capacity.weights, urgent_left)
        if not chosen:
            break
        tried.update(candidate.task_id for candidate in chosen)
        locked, consumer = _lock(tx, order, chosen)
        _lock_resource_keys(tx, locked, permits, wait=wait)
        for offer in locked:
            task = offer.task
            if task.is_past_deadline(tx.now_us):
                ledger.move(task, TaskState.EXPIRED, event=EventType.EXPIRED)
            elif capacity.by_queue.get(task.queue_id, 0) > 0 and _take_permit(tx, task, permits):
                may_start = consumer is not None and consumer.in_scope(task.queue_id) and not capacity.has_budgets
                # Recorded steps are delivered with the answer to `start`.
                at_once = may_start and task.retry_mode == RetryMode.SAFE and not task.steps
                _take(ledger, order, task, starter=order.starter if at_once else None)
                capacity.by_queue[task.queue_id] -= 1
                urgent_left -= task.priority > 0
                reserved.append(offer)
        # If every candidate was reserved, the queues are empty. Skipped candidates may have hidden others.
        if len(reserved) >= capacity.limit or len(reserved) == len(tried) == len(candidates):
            break
    return ClaimOutcome(
        tuple(reserved),
        None if reserved else EmptyReason.NO_WORK,
        look_again=None in permits.values(),
        is_unlimited=not (capacity.has_limits or capacity.has_budgets or permits),
    )


class _QueueRow(NamedTuple):
    """A row of `_gates_query`."""

    queue_id: str
    weight: int
    paused: bool
    queue: Gate
    application: Gate
    now_us: int


def _gates_query(tx: Tx, order: ClaimOrder) -> Query:
    sql = (
        f"SELECT q.queue_id, q.weight, q.paused, {GATE_COLUMNS}, {tx.now_sql} FROM orbit_queue q"
        " JOIN orbit_application a ON a.application_id = q.application_id"
        f" WHERE q.queue_id IN ({dialect.placeholders(order.queue_ids)}) AND q.namespace_id = %s"
    )
    return sql, [*order.queue_ids, order.claimant.namespace_id]


def _queue_row(row: Sequence[Any]) -> _QueueRow:
    queue_id, weight, paused, *gate_columns, now_us = row
    queue, application = gates_from(gate_columns)
    return _QueueRow(queue_id, weight, paused, queue, application, now_us)


def _capacity(ledger: Ledger, order: ClaimOrder, gate_rows: _Rows) -> _Capacity:
    """Works out how many tasks the gates admit, including the changes that this transaction has made so far."""
    tx, limit = ledger.tx, order.limit
    rows = [_queue_row(row) for row in gate_rows]
    gates = [gate for row in rows for gate in (row.queue, row.application)]
    capacity = _Capacity(
        has_budgets=any(gate.budget is not None for gate in gates),
        has_limits=any(gate.max_running is not None for gate in gates),
    )
    reservations = _count_reservations(tx, order) if capacity.has_budgets else {}
    for row in rows:
        tx.saw_now(row.now_us)
        queue = row.queue.after(ledger.running_change(row.queue_id))
        application = row.application.after(ledger.running_change(order.claimant.application_id))
        if row.paused:
            capacity.reason = capacity.reason or EmptyReason.QUEUE_PAUSED
            continue
        if application.free_permits is not None:
            limit = min(limit, application.free_permits)
            if limit < 1:
                return _Capacity(reason=EmptyReason.APPLICATION_LIMIT)
        if queue.is_full:
            capacity.reason = capacity.reason or EmptyReason.QUEUE_LIMIT
            continue
        free = order.limit if queue.free_permits is None else queue.free_permits
        if application.budget is not None:
            reserved = sum(reservations.values())
            limit = min(limit, application.budget.left(tx.now_us) - reserved)
            if limit < 1:
                return _Capacity(reason=EmptyReason.START_RATE, retry_at=_frees_at(tx, application.budget, reserved))
        if queue.budget is not None:
            reserved = reservations.get(row.queue_id, 0)
            free = min(free, queue.budget.left(tx.now_us) - reserved)
            if free < 1:
                capacity.reason = capacity.reason or EmptyReason.START_RATE
                capacity.retry_at = _frees_at(tx, queue.budget, reserved)
                continue
        capacity.weights[row.queue_id] = row.weight
        capacity.by_queue[row.queue_id] = free
    capacity.limit = limit if capacity.by_queue else 0
    return capacity


def _frees_at(tx: Tx, budget: StartBudget, reserved: int) -> int | None:
    """Returns when the budget allows one start more than is reserved, or None if the whole bucket is reserved."""
    return budget.next_at(tx.now_us, reserved + 1) if reserved < budget.starts else None


def _count_reservations(tx: Tx, order: ClaimOrder) -> dict[str, int]:
    """The number of reservations in each queue of the application. Each will need a start."""
    sql = (
        "SELECT t.queue_id, COUNT(*) FROM orbit_queue q JOIN orbit_task t ON t.queue_id = q.queue_id"
        " WHERE q.application_id = %s AND t.state = 'RESERVED' GROUP BY t.queue_id"
    )
    return dict(tx.rows(sql, [order.claimant.application_id]))


def _first_read(ledger: Ledger, order: ClaimOrder, urgent_left: int) -> tuple[_Capacity, _Rows]:
    """Reads the limits and, in the same round trip, the first index rows, as if all queues were open."""
    tx, ranges = ledger.tx, _ranges(order, order.queue_ids)
    if seeks := _direct_seeks(ranges):
        gates, index_rows = tx.queries(_gates_query(tx, order), _index_query(tx, seeks, order.limit, urgent_left, 0))
        return _capacity(ledger, order, gates), index_rows
    gates, *bounds = tx.queries(_gates_query(tx, order), *_bounds_queries(tx, ranges))
    capacity = _capacity(ledger, order, gates)
    seeks = _seeks_with_work(tx, capacity, ranges, bounds)
    return capacity, tx.rows(*_index_query(tx, seeks, capacity.limit, urgent_left, 0)) if seeks else []


def _candidates(
    tx: Tx, order: ClaimOrder, capacity: _Capacity, wanted: int, urgent_left: int, tried: set[str]
) -> list[Candidate]:
    """Reads the first `wanted` claimable tasks of every open queue, except those that were already `tried`."""
    ranges = _ranges(order, capacity.open_queues)
    if not ranges:
        return []
    seeks = _direct_seeks(ranges) or _seeks_with_work(tx, capacity, ranges, tx.queries(*_bounds_queries(tx, ranges)))
    index_rows = tx.rows(*_index_query(tx, seeks, wanted, urgent_left, len(tried))) if seeks else []
    return _eligible(index_rows, capacity.open_queues, wanted, urgent_left, tried)


def _ranges(order: ClaimOrder, queue_ids: Sequence[str]) -> _Ranges:
    lanes = (Lane.OPEN.value, Lane.KEYED.value) if order.claimant.resource_keys else (Lane.OPEN.value,)
    refs = sorted(order.claimant.handler_refs)
    return {(queue_id, lane): refs for queue_id in queue_ids for lane in lanes if refs}


def _direct_seeks(ranges: _Ranges) -> list[_Seek]:
    """Returns a seek for every handler in every range, or none if there are more than `_DIRECT_SEEKS_MAX`."""
    if sum(map(len, ranges.values())) > _DIRECT_SEEKS_MAX:
        return []
    return [(*place, handler_ref) for place, handler_refs in ranges.items() for handler_ref in handler_refs]


def _index_query(tx: Tx, seeks: Sequence[_Seek], wanted: int, urgent_left: int, tried: int) -> Query:
    """Selects the first rows of each seek: `wanted` rows, plus as many as were already tried."""
    index = dialect.force_index(tx.connection, "task_to_claim")
    select = (
        f"SELECT tier, dispatch_at, available_at, task_id, queue_id FROM orbit_task{index}"
        " WHERE queue_id = %s AND state = 'READY' AND lane = %s AND handler_ref = %s{urgency}"
        " ORDER BY tier, dispatch_at, available_at, task_id LIMIT %s"
    )
    selects: list[str] = []
    params: list[Any] = []
    # With few urgent slots left, urgent and normal work are read separately: one must not hide the other.
    kinds = [("", wanted)] if urgent_left >= wanted else [(" AND tier < 0", urgent_left), (" AND tier >= 0", wanted)]
    for seek in seeks:
        for urgency, limit in kinds:
            if limit > 0:
                selects.append(select.format(urgency=urgency))
                params += [*seek, limit + tried]
    return dialect.union_all(tx.connection, selects) if len(selects) > 1 else selects[0], params


def _eligible(
    index_rows: _Rows, open_queues: Sequence[str], wanted: int, urgent_left: int, tried: set[str]
) -> list[Candidate]:
    """Filters the rows of `_index_query` to untried tasks of open queues, in order and capped per queue."""
    found: list[Candidate] = []
    seen = {(queue_id, urgent): 0 for queue_id in open_queues for urgent in (True, False)}
    for candidate in map(Candidate._make, sorted(index_rows)):
        kind = (candidate.queue_id, candidate.tier < 0)
        if candidate.task_id in tried or kind not in seen:
            continue
        seen[kind] += 1
        if seen[kind] <= (min(wanted, urgent_left) if candidate.tier < 0 else wanted):
            found.append(candidate)
    return found


def _bounds_queries(tx: Tx, ranges: _Ranges) -> list[Query]:
    """For each range, the lowest and the highest handler with READY rows."""
    rows = "orbit_task WHERE queue_id = %s AND state = 'READY' AND lane = %s AND handler_ref BETWEEN %s AND %s"
    return [
        dialect.min_and_max(tx.connection, "handler_ref", rows, [*place, handler_refs[0], handler_refs[-1]])
        for place, handler_refs in ranges.items()
    ]


def _seeks_with_work(tx: Tx, capacity: _Capacity, ranges: _Ranges, bounds: Sequence[_Rows]) -> list[_Seek]:
    """Returns the seeks in open queues that have READY rows. `bounds` are the results of `_bounds_queries(ranges)`.

    Each round trip narrows all ranges from both ends, so the cost does not depend on the number of tasks. If at most
    one handler has work, no further query is needed.
    """
    seeks: list[_Seek] = []
    while True:
        left: _Ranges = {}
        for (place, handler_refs), ((lowest, highest),) in zip(ranges.items(), bounds, strict=True):
            if lowest is not None and place[0] in capacity.by_queue:
                found = handler_refs[bisect_left(handler_refs, lowest) : bisect_right(handler_refs, highest)]
                seeks += [(*place, ref) for ref in sorted({*found[:1], *found[-1:]}) if ref in (lowest, highest)]
                if between := found[bisect_right(found, lowest) : bisect_left(found, highest)]:
                    left[place] = between
        if not left:
            return seeks
        ranges, bounds = left, tx.queries(*_bounds_queries(tx, left))


def _lock(tx: Tx, order: ClaimOrder, chosen: Sequence[Candidate]) -> tuple[list[Offer], Principal | None]:
    """Locks the chosen tasks that are still claimable, skipping those that others have locked.

    Returns them in the chosen order, with the starter's principal, which is read after the locks are taken.
    """
    place = {candidate.task_id: number for number, candidate in enumerate(chosen)}
    sql = (
        f"SELECT {TASK_COLUMNS}, payload, payload_version,"
        " (SELECT resource_key FROM orbit_resource_key k WHERE k.resource_ref = orbit_task.resource_ref),"
        " traceparent, (SELECT p.queue_id FROM orbit_task p WHERE p.task_id = orbit_task.parent_task_id)"
        f" FROM orbit_task WHERE task_id IN ({dialect.placeholders(chosen)})"
        f" AND state = 'READY' AND lane IN ({Lane.OPEN.value}, {Lane.KEYED.value}) ORDER BY task_id"
        f"{dialect.for_update(tx.connection, skip_locked=True)}"
    )
    credential = [] if order.starter is None else [principal_query(tx, order.starter.credential_id)]
    # Read the clock again: since the gates were read, an attempt may have ended or a deadline may have passed.
    rows, now, *found = tx.queries((sql, sorted(place)), tx.now_query(), *credential)
    tx.saw_now(now[0][0], again=True)
    offers = sorted(map(_offer_from, rows), key=lambda offer: place[offer.task.task_id])
    consumer = consumer_of(tx, found[0]) if found else None
    return offers, consumer


def _offer_from(row: Sequence[Any]) -> Offer:
    *task_columns, payload, payload_version, resource_key, traceparent, parent_queue_id = row
    return Offer(from_columns(task_columns), payload, payload_version, resource_key, traceparent, parent_queue_id)


def _lock_resource_keys(tx: Tx, offers: Sequence[Offer], permits: dict[int, int | None], *, wait: bool) -> None:
    """Locks the resource keys of these tasks in id order, and caches their free permits in `permits`.

    A later round may need a key that sorts before one that is already locked. Waiting for it could deadlock, so it is
    skipped if it is locked. The transaction that holds a key's lock updates the tasks that wait for the key.
    """
    refs = {offer.task.resource_ref for offer in offers if offer.task.resource_ref is not None}
    highest = max((ref for ref, free in permits.items() if free is not None), default=0)
    for resource_ref in sorted(refs - permits.keys()):
        permits[resource_ref] = resources.free_permits(tx, resource_ref, skip_locked=not wait or resource_ref < highest)


def _take_permit(tx: Tx, task: TaskRow, permits: dict[int, int | None]) -> bool:
    """Takes a permit of the task's resource key, if it has one. If none is free, hides the task from claims."""
    if task.resource_ref is None:
        return True
    free = permits[task.resource_ref]
    if free == 0:
        resources.hold_back(tx, task.task_id)
    elif free is not None:
        permits[task.resource_ref] = free - 1
    return bool(free)


def _take(ledger: Ledger, order: ClaimOrder, task: TaskRow, *, starter: Starter | None) -> None:
    """Assigns the task to the session: RUNNING if there is a starter, otherwise RESERVED."""
    now_us, token = ledger.tx.now_us, task.fencing_token + 1
    changes = {"attempt_id": ids.new_id(now_us), "session_id": order.claimant.session_id, "fencing_token": token}
    if starter is not None:
        move_to_running(ledger, task, starter, changes)
    else:
        changes["lease_until"] = now_us + settings.ORBIT.reservation_ms * US_PER_MS
        ledger.move(task, TaskState.RESERVED, changes=changes)
