"""Claims tasks: reserves the next ones for a worker session, or starts them immediately.

One transaction checks every condition: the queue is not paused, the queue and the application are within `max_running`
and their start rates, the worker has the handler, the deadline has not passed, and the resource key has a free permit.
The counters are updated last. If they would exceed a limit, the whole claim is rolled back.

A claim reads candidates from the claim index without locks (`claim_index.py`), locks those rows with SKIP LOCKED, and
changes them with a guarded update. Two columns of that index appear here:

- `tier` sorts first. It is the negated priority in a STRICT namespace, so a task with a tier below 0 is "urgent".
  In an AGED namespace it is 0.
- `lane` says whether a READY task is claimable: OPEN (no resource key) and KEYED (its key has a free permit).
"""

import contextlib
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
from tasks_app.domain.tasks import claim_index
from tasks_app.domain.tasks.attempts import consumer_of, move_to_running
from tasks_app.domain.tasks.rows import TASK_COLUMNS, TaskRow, from_columns
from tasks_app.domain.tasks.transitions import Ledger
from tasks_app.domain.tenants.credentials import Principal, principal_query
from tasks_app.instants import US_PER_MS
from tasks_app.models import Task
from tasks_app.observability import telemetry
from tasks_app.rules.attempt_items import Claimant, Starter
from tasks_app.states import EventType, Lane, RetryMode, TaskState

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
    urgent_limit = order.limit if order.urgent_limit is None else order.urgent_limit
    capacity, index_rows = _first_read(ledger, order, urgent_limit)
    if capacity.limit < 1:
        return ClaimOutcome((), capacity.reason or EmptyReason.NO_WORK, capacity.retry_at)
    rounds = _ClaimRounds(ledger, order, capacity, urgent_limit, wait=wait)
    for _ in range(_ROUNDS_MAX):
        candidates = rounds.next_candidates(index_rows)
        chosen = rounds.choose(candidates)
        if not chosen:
            break
        rounds.lock_and_take(chosen)
        if rounds.wanted < 1 or rounds.took_all(candidates):
            break
    return rounds.outcome()


class _ClaimRounds:
    """The progress of one claim. It needs a further round when candidates turn out to be locked, expired or held."""

    def __init__(
        self, ledger: Ledger, order: ClaimOrder, capacity: _Capacity, urgent_limit: int, *, wait: bool
    ) -> None:
        self._ledger, self._order, self._capacity, self._wait = ledger, order, capacity, wait
        self._urgent_left = urgent_limit
        self._permits: dict[int, int | None] = {}  # free permits by resource key; None if locked by someone else
        self._tried: set[str] = set()  # the tasks that this claim has tried to lock
        self._taken: list[Offer] = []

    @property
    def wanted(self) -> int:
        """How many more tasks the claim may take."""
        return self._capacity.limit - len(self._taken)

    def next_candidates(self, first_rows: _Rows) -> list[Candidate]:
        """The first round uses `first_rows`, which were read with the limits. Later rounds read the index again."""
        if not self._tried:
            return _eligible(first_rows, self._capacity.open_queues, self.wanted, self._urgent_left, self._tried)
        return _candidates(self._ledger.tx, self._order, self._capacity, self.wanted, self._urgent_left, self._tried)

    def choose(self, candidates: Sequence[Candidate]) -> list[Candidate]:
        return self._order.allocate(candidates, self.wanted, self._capacity.weights, self._urgent_left)

    def lock_and_take(self, chosen: Sequence[Candidate]) -> None:
        """Locks the chosen tasks and their resource keys, then expires, takes or skips each task."""
        tx = self._ledger.tx
        self._tried.update(candidate.task_id for candidate in chosen)
        locked, consumer = _lock(tx, self._order, chosen)
        _lock_resource_keys(tx, locked, self._permits, wait=self._wait)
        for offer in locked:
            task = offer.task
            if task.is_past_deadline(tx.now_us):
                self._ledger.move(task, TaskState.EXPIRED, event=EventType.EXPIRED)
            elif self._capacity.by_queue.get(task.queue_id, 0) > 0 and _take_permit(tx, task, self._permits):
                starter = self._order.starter if self._may_start_at_once(task, consumer) else None
                _take(self._ledger, self._order, task, starter=starter)
                self._capacity.by_queue[task.queue_id] -= 1
                if task.priority > 0:
                    self._urgent_left -= 1
                self._taken.append(offer)

    def _may_start_at_once(self, task: TaskRow, consumer: Principal | None) -> bool:
        """Only a separate `start` spends start budgets and delivers recorded steps."""
        may_consume = consumer is not None and consumer.in_scope(task.queue_id)
        needs_start_message = self._capacity.has_budgets or bool(task.steps)
        return may_consume and not needs_start_message and task.retry_mode == RetryMode.SAFE

    def took_all(self, candidates: Sequence[Candidate]) -> bool:
        """Whether every candidate was taken, so the queues are empty. A skipped one may have hidden others."""
        none_skipped = len(self._taken) == len(self._tried)
        all_tried = len(self._tried) == len(candidates)
        return none_skipped and all_tried

    def outcome(self) -> ClaimOutcome:
        return ClaimOutcome(
            tuple(self._taken),
            None if self._taken else EmptyReason.NO_WORK,
            look_again=None in self._permits.values(),
            is_unlimited=not (self._capacity.has_limits or self._capacity.has_budgets or self._permits),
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
    tx, ranges = ledger.tx, claim_index.ranges_of(order.claimant, order.queue_ids)
    if seeks := claim_index.direct_seeks(ranges):
        first_rows = claim_index.rows_query(tx, seeks, order.limit, urgent_left, 0)
        gates, index_rows = tx.queries(_gates_query(tx, order), first_rows)
        return _capacity(ledger, order, gates), index_rows
    gates, *bounds = tx.queries(_gates_query(tx, order), *claim_index.bounds_queries(tx, ranges))
    capacity = _capacity(ledger, order, gates)
    seeks = claim_index.seeks_with_work(tx, capacity.by_queue.keys(), ranges, bounds)
    return capacity, tx.rows(*claim_index.rows_query(tx, seeks, capacity.limit, urgent_left, 0)) if seeks else []


def _candidates(
    tx: Tx, order: ClaimOrder, capacity: _Capacity, wanted: int, urgent_left: int, tried: set[str]
) -> list[Candidate]:
    """Reads the first `wanted` claimable tasks of every open queue, except those that were already `tried`."""
    ranges = claim_index.ranges_of(order.claimant, capacity.open_queues)
    if not ranges:
        return []
    seeks = claim_index.direct_seeks(ranges)
    if not seeks:
        bounds = tx.queries(*claim_index.bounds_queries(tx, ranges))
        seeks = claim_index.seeks_with_work(tx, capacity.by_queue.keys(), ranges, bounds)
    index_rows = tx.rows(*claim_index.rows_query(tx, seeks, wanted, urgent_left, len(tried))) if seeks else []
    return _eligible(index_rows, capacity.open_queues, wanted, urgent_left, tried)


def _eligible(
    index_rows: _Rows, open_queues: Sequence[str], wanted: int, urgent_left: int, tried: set[str]
) -> list[Candidate]:
    """Filters the rows of `claim_index.rows_query` to untried tasks of open queues, in order and capped per queue."""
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
