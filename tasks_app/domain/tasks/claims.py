"""Claims tasks: reserves the next ones in line for a worker session, or starts them at once.

All conditions are checked here in one transaction: queue paused, `max_running` of application and queue, start budgets,
handler, deadline, resource key. Permits are taken last and all or none.

The order of tasks comes from one index: a seek for every (queue, lane, handler) that the session can serve, merged
(docs/decisions/claim-index.md). Ids are read from the index without locks, then locked by id with SKIP LOCKED; the
guarded update decides.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum
from functools import partial
from typing import Any

from django.conf import settings

from tasks_app import dialect, faults, ids, telemetry
from tasks_app.attempt_items import Starter
from tasks_app.domain.limits import resource_keys as resources
from tasks_app.domain.limits.quotas import RunningLimit, StartBudget
from tasks_app.domain.tasks.attempts import begin, consumer_of
from tasks_app.domain.tasks.rows import TASK_COLUMNS, TaskRow, from_columns
from tasks_app.domain.tasks.transitions import Ledger
from tasks_app.domain.tenants.credentials import principal_query
from tasks_app.instants import US_PER_MS
from tasks_app.states import EventType, Lane, RetryMode, TaskState
from tasks_app.transactions import Query, Tx, unit

_ORDER = "tier, dispatch_at, available_at, task_id"
_DIRECT_SEEKS_MAX = 4  # up to so many seeks run without asking first which of them have rows
_ROUNDS_MAX = 64  # looks at the line in one claim: each starts behind tasks that expired or that others are taking
_RETRIES_MAX = 4  # claims that lost the race for the last permit and look again


class EmptyReason(Enum):
    """Why a claim brought nothing: the first gate that closed it."""

    NO_WORK = "no_work"
    QUEUE_PAUSED = "queue_paused"
    APPLICATION_LIMIT = "application_limit"
    QUEUE_LIMIT = "queue_limit"
    START_RATE = "start_rate"


@dataclass(frozen=True, slots=True)
class Candidate:
    """A claimable task as the index shows it. Ascending (`tier`, `dispatch_at`, `available_at`, `task_id`) is the
    order.
    """

    tier: int
    dispatch_at: int
    available_at: int
    task_id: str
    queue_id: str

    @property
    def place(self) -> tuple[int, int, int, str]:
        return (self.tier, self.dispatch_at, self.available_at, self.task_id)


_IndexSeek = tuple[str, int, int]  # queue, lane, handler: one seek in the index
_Unasked = dict[tuple[str, int], Sequence[int]]  # queue, lane -> the handlers that may have work there
_Line = Sequence[tuple[Any, ...]]  # rows of `_line_query`
# (candidates, limit, weights by queue, how many of `limit` may have a priority above 0)
Allocate = Callable[[Sequence[Candidate], int, Mapping[str, int], int], list[Candidate]]


def in_order(
    candidates: Sequence[Candidate], limit: int, weights: Mapping[str, int], urgent_limit: int
) -> list[Candidate]:
    """The order of one queue. STRICT namespaces pass an allocation that shares a tier among queues by their weights."""
    return _within(sorted(candidates, key=lambda candidate: candidate.place), urgent_limit)[:limit]


def _within(candidates: Sequence[Candidate], urgent_limit: int) -> list[Candidate]:
    """Without the urgent ones beyond that; `candidates` in order."""
    urgent = [candidate for candidate in candidates if candidate.tier < 0]
    beyond = {candidate.task_id for candidate in urgent[urgent_limit:]}
    return [candidate for candidate in candidates if candidate.task_id not in beyond]


@dataclass(frozen=True, slots=True)
class ClaimOrder:
    """What one session asks for. `queue_ids`: one in an AGED namespace, all of the session's in a STRICT one.

    `urgent_limit`: how many of `limit` may have a priority above 0 (STRICT `normal_reserved_slots`); None: all.
    `starter`: a session that runs at once what it is offered. Work that may be repeated is started for it in the
    transaction that claims it; None: nothing is.
    """

    application_id: str
    namespace_id: str
    queue_ids: tuple[str, ...]
    handler_refs: tuple[int, ...]
    resource_keys: bool
    limit: int
    session_id: str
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


@dataclass(frozen=True, slots=True)
class ClaimOutcome:
    offers: tuple[Offer, ...]
    reason: EmptyReason | None = None  # set when nothing was claimed
    retry_at: int | None = None  # when a start budget frees, where that is known and what closed the claim
    look_again: bool = False  # there may be more to claim now than this brought
    is_unlimited: bool = False  # no limit or resource key had a say: the end of a task lets no other one in


def claim(order: ClaimOrder) -> ClaimOutcome:
    """Reserves or starts up to `order.limit` tasks for the session, in order, or tells why none.

    A reservation whose commit answer was lost is looked up by its attempt id; if that fails too it returns by its
    lease.
    """
    with telemetry.CLAIM_SECONDS.time():
        outcome = _claim(order)
    count(outcome)
    faults.point("claim.committed")
    return outcome


def count(outcome: ClaimOutcome) -> None:
    """Shows a claim in the metrics."""
    telemetry.CLAIMS.labels(result="claimed" if outcome.offers else str(outcome.reason and outcome.reason.value)).inc()
    telemetry.CLAIMED.inc(len(outcome.offers))


def _claim(order: ClaimOrder) -> ClaimOutcome:
    if not order.handler_refs or not order.queue_ids or order.limit < 1:
        return ClaimOutcome((), EmptyReason.NO_WORK)
    for attempt in range(_RETRIES_MAX):
        reserved: list[Offer] = []

        def run(tx: Tx, reserved: list[Offer] = reserved) -> ClaimOutcome:
            ledger = Ledger(tx)
            outcome = claim_in(ledger, order, reserved)
            ledger.flush()
            faults.point("claim.before_commit")
            return outcome

        try:
            return unit(run, on_unknown=partial(confirmed, reserved))
        except RunningLimit:
            # Another node took the last permits between our look and our update: look again.
            if attempt == _RETRIES_MAX - 1:
                return ClaimOutcome((), EmptyReason.QUEUE_LIMIT)
    raise AssertionError("unreachable")


def confirmed(reserved: Sequence[Offer]) -> ClaimOutcome:
    """Of a claim whose commit answer was lost: what did take effect."""
    return unit(lambda tx: ClaimOutcome(tuple(_still_reserved(tx, reserved)), EmptyReason.NO_WORK, look_again=True))


@dataclass(slots=True)
class _Room:
    """How many more each queue may reserve now, and why a queue may not."""

    by_queue: dict[str, int] = field(default_factory=dict)
    weights: dict[str, int] = field(default_factory=dict)
    reason: EmptyReason | None = None
    retry_at: int | None = None
    has_budgets: bool = False  # a start spends something of the application's or a queue's start rate
    has_limits: bool = False  # the application or a queue has a `max_running`

    @property
    def open_queues(self) -> list[str]:
        return [queue_id for queue_id, free in self.by_queue.items() if free > 0]


def claimable(tx: Tx, order: ClaimOrder, limit: int) -> tuple[list[Candidate], dict[str, int]]:
    """What `order` could claim now, in order, each task looked at by itself; and how many each queue may reserve now.
    Nothing is locked or changed.
    """
    room, allowed = _room(Ledger(tx), order, tx.rows(*_gates_query(tx, order)))
    if allowed < 1:
        return [], {}
    urgent_limit = limit if order.urgent_limit is None else order.urgent_limit
    return _within(_candidates(tx, order, room, min(limit, allowed), urgent_limit, set()), urgent_limit), room.by_queue


def claim_in(ledger: Ledger, order: ClaimOrder, reserved: list[Offer], *, wait: bool = True) -> ClaimOutcome:
    """What `claim` does, in a unit whose ledger the caller flushes. `reserved` is filled with what is claimed. With
    `wait=False` a task is passed over while somebody else is at its resource key.
    """
    tx = ledger.tx
    reserved.clear()
    urgent_left = order.limit if order.urgent_limit is None else order.urgent_limit
    room, limit, line = _first_look(ledger, order, urgent_left)
    if limit < 1:
        return ClaimOutcome((), room.reason or EmptyReason.NO_WORK, room.retry_at)
    permits: dict[int, int | None] = {}
    passed: set[str] = set()
    for _ in range(_ROUNDS_MAX):
        wanted = limit - len(reserved)
        if passed:
            candidates = _candidates(tx, order, room, wanted, urgent_left, passed)
        else:
            candidates = _in_line(line, room.open_queues, wanted, urgent_left, passed)
        chosen = order.allocate(candidates, wanted, room.weights, urgent_left)
        if not chosen:
            break
        passed.update(candidate.task_id for candidate in chosen)
        locked, may_start = _lock(tx, order, chosen)
        _lock_resource_keys(tx, locked, permits, wait=wait)
        for offer in locked:
            task = offer.task
            if task.deadline_at is not None and task.deadline_at <= tx.now_us:
                ledger.move(task, TaskState.EXPIRED, event=EventType.EXPIRED)
            elif room.by_queue.get(task.queue_id, 0) < 1:
                continue
            elif task.resource_ref is not None and not _take_permit(tx, task, permits):
                continue
            else:
                at_once = may_start(task.queue_id) and not room.has_budgets and task.retry_mode == RetryMode.SAFE
                at_once = at_once and not task.steps  # what is recorded comes with the answer to `start`
                _take(ledger, order, task, starter=order.starter if at_once else None)
                room.by_queue[task.queue_id] -= 1
                urgent_left -= task.priority > 0
                reserved.append(offer)
        # Fewer than wanted were the whole line, unless some were passed over: those may have hidden others.
        if len(reserved) >= limit or len(reserved) == len(passed) == len(candidates):
            break
    return ClaimOutcome(
        tuple(reserved),
        None if reserved else EmptyReason.NO_WORK,
        look_again=None in permits.values(),  # somebody else was at a key
        is_unlimited=not (room.has_limits or room.has_budgets or permits),
    )


def _gates_query(tx: Tx, order: ClaimOrder) -> Query:
    sql = (
        "SELECT q.queue_id, q.weight, q.paused, q.max_running, q.running, q.start_rate_starts, q.start_rate_per_ms,"
        " q.start_level, q.start_level_at, a.max_running, a.running, a.start_rate_starts, a.start_rate_per_ms,"
        f" a.start_level, a.start_level_at, {tx.now_sql} FROM orbit_queue q JOIN orbit_application a"
        f" ON a.application_id = q.application_id WHERE q.queue_id IN ({dialect.placeholders(order.queue_ids)})"
        " AND q.namespace_id = %s"
    )
    return sql, [*order.queue_ids, order.namespace_id]


def _room(ledger: Ledger, order: ClaimOrder, rows: Sequence[tuple[Any, ...]]) -> tuple[_Room, int]:
    """The gates of queues and application as they stand, and as the unit has changed them so far; the guarded counters
    decide at its end.
    """
    tx = ledger.tx
    change_of_application = ledger.running_change(order.application_id)
    room = _Room(has_budgets=any(row[5] is not None or row[11] is not None for row in rows))
    limit = order.limit
    reserved = _reserved(tx, order) if room.has_budgets else {}
    for queue_id, weight, paused, max_running, running, *rates, app_max, app_running, a1, a2, a3, a4, now in rows:
        tx.saw_now(now)
        running += ledger.running_change(queue_id)
        app_running += change_of_application
        room.has_limits |= max_running is not None or app_max is not None
        if paused:
            room.reason = room.reason or EmptyReason.QUEUE_PAUSED
            continue
        if app_max is not None and app_running >= app_max:
            return _Room(reason=EmptyReason.APPLICATION_LIMIT), 0
        if app_max is not None:
            limit = min(limit, app_max - app_running)
        if max_running is not None and running >= max_running:
            room.reason = room.reason or EmptyReason.QUEUE_LIMIT
            continue
        free = order.limit if max_running is None else max_running - running
        budget = StartBudget.of(a1, a2, a3, a4)
        if budget is not None:
            wanting = sum(reserved.values())
            limit = min(limit, budget.left(tx.now_us) - wanting)
            if limit < 1:
                return _Room(reason=EmptyReason.START_RATE, retry_at=_frees_at(tx, budget, wanting)), 0
        budget = StartBudget.of(*rates)
        if budget is not None:
            wanting = reserved.get(queue_id, 0)
            free = min(free, budget.left(tx.now_us) - wanting)
            if free < 1:
                room.reason = room.reason or EmptyReason.START_RATE
                room.retry_at = _frees_at(tx, budget, wanting)
                continue
        room.weights[queue_id] = weight
        room.by_queue[queue_id] = free
    return room, limit if room.by_queue else 0


def _frees_at(tx: Tx, budget: StartBudget, wanting: int) -> int | None:
    """When the budget has one more start than reservations want; None where a whole bucket is reserved."""
    return budget.next_at(tx.now_us, wanting + 1) if wanting < budget.starts else None


def _reserved(tx: Tx, order: ClaimOrder) -> dict[str, int]:
    """How many reservations of each queue of the application will want a start: their starts are spoken for."""
    return dict(
        tx.rows(
            "SELECT t.queue_id, COUNT(*) FROM orbit_queue q JOIN orbit_task t ON t.queue_id = q.queue_id"
            " WHERE q.application_id = %s AND t.state = 'RESERVED' GROUP BY t.queue_id",
            [order.application_id],
        )
    )


def _first_look(ledger: Ledger, order: ClaimOrder, urgent_left: int) -> tuple[_Room, int, _Line]:
    """The gates and the head of the line. The first look at the index travels with the gates, as if all stood open."""
    tx, seeks = ledger.tx, _seeks(order, order.queue_ids)
    if len(seeks) <= _DIRECT_SEEKS_MAX:
        gates, line = tx.queries(_gates_query(tx, order), _line_query(tx, seeks, order.limit, urgent_left, 0))
        return *_room(ledger, order, gates), line
    unasked = _unasked(order, order.queue_ids)
    gates, *bounds = tx.queries(_gates_query(tx, order), *_bounds_queries(tx, unasked))
    room, limit = _room(ledger, order, gates)
    seeks = _seeks_with_work(tx, room, unasked, bounds)
    return room, limit, tx.rows(*_line_query(tx, seeks, limit, urgent_left, 0)) if seeks else []


def _candidates(
    tx: Tx, order: ClaimOrder, room: _Room, wanted: int, urgent_left: int, passed: set[str]
) -> list[Candidate]:
    """The first claimable tasks of every queue with room, as far as `wanted`, behind those that this claim has passed
    (they still stand in the index). Reads the index only, locks nothing.
    """
    open_queues = room.open_queues
    seeks = _seeks(order, open_queues)
    if len(seeks) > _DIRECT_SEEKS_MAX:
        unasked = _unasked(order, open_queues)
        seeks = _seeks_with_work(tx, room, unasked, tx.queries(*_bounds_queries(tx, unasked)))
    if not seeks:
        return []
    line = tx.rows(*_line_query(tx, seeks, wanted, urgent_left, len(passed)))
    return _in_line(line, open_queues, wanted, urgent_left, passed)


def _lanes(order: ClaimOrder) -> tuple[int, ...]:
    return (Lane.OPEN.value, Lane.KEYED.value) if order.resource_keys else (Lane.OPEN.value,)


def _seeks(order: ClaimOrder, queue_ids: Sequence[str]) -> list[_IndexSeek]:
    return [
        (queue_id, lane, handler_ref)
        for queue_id in queue_ids
        for lane in _lanes(order)
        for handler_ref in order.handler_refs
    ]


def _line_query(tx: Tx, seeks: Sequence[_IndexSeek], wanted: int, urgent_left: int, passed: int) -> Query:
    """The heads of those seeks, each as far as it can matter; the rows are for `_in_line`."""
    index = dialect.force_index(tx.connection, "task_to_claim")
    select = (
        f"SELECT tier, dispatch_at, available_at, task_id, queue_id FROM orbit_task{index}"
        " WHERE queue_id = %s AND state = 'READY' AND lane = %s AND handler_ref = %s{urgency}"
        f" ORDER BY {_ORDER} LIMIT %s"
    )
    selects: list[str] = []
    params: list[Any] = []
    # With few urgent slots left, urgent and normal work are looked for apart: one must not hide the other.
    kinds = [("", wanted)] if urgent_left >= wanted else [(" AND tier < 0", urgent_left), (" AND tier >= 0", wanted)]
    for queue_id, lane, handler_ref in seeks:
        for urgency, limit in kinds:
            if limit > 0:
                selects.append(select.format(urgency=urgency))
                params += [queue_id, lane, handler_ref, limit + passed]
    return dialect.union_all(tx.connection, selects) if len(selects) > 1 else selects[0], params


def _in_line(
    line: _Line, open_queues: Sequence[str], wanted: int, urgent_left: int, passed: set[str]
) -> list[Candidate]:
    """Of the rows of `_line_query`, those that may be claimed now, in order. Of every queue as many as it could get
    alone: the allocation shares among them.
    """
    found: list[Candidate] = []
    seen = {(queue_id, urgent): 0 for queue_id in open_queues for urgent in (True, False)}
    for candidate in sorted((Candidate(*row) for row in line), key=lambda one: one.place):
        kind = (candidate.queue_id, candidate.tier < 0)
        if candidate.task_id in passed or kind not in seen:
            continue
        seen[kind] += 1
        if seen[kind] <= (min(wanted, urgent_left) if candidate.tier < 0 else wanted):
            found.append(candidate)
    return found


def _unasked(order: ClaimOrder, queue_ids: Sequence[str]) -> _Unasked:
    return {(queue_id, lane): order.handler_refs for queue_id in queue_ids for lane in _lanes(order)}


def _bounds_queries(tx: Tx, unasked: _Unasked) -> list[Query]:
    """For each queue and lane: the lowest and the highest handler with READY rows, within the range of the unasked."""
    rows = "orbit_task WHERE queue_id = %s AND state = 'READY' AND lane = %s AND handler_ref BETWEEN %s AND %s"
    return [
        dialect.min_and_max(tx.connection, "handler_ref", rows, [*place, min(handler_refs), max(handler_refs)])
        for place, handler_refs in unasked.items()
    ]


def _seeks_with_work(
    tx: Tx, room: _Room, unasked: _Unasked, bounds: Sequence[Sequence[tuple[Any, ...]]]
) -> list[_IndexSeek]:
    """Those (open queue, lane, handler) that have READY rows. `bounds` answer `_bounds_queries(unasked)`.

    It skips through the index from both ends, all queues and lanes in one round trip a step, however many rows there
    are. Where at most one handler has work, the first answer is enough.
    """
    seeks: list[_IndexSeek] = []
    while True:
        left: _Unasked = {}
        for (place, handler_refs), ((lowest, highest),) in zip(unasked.items(), bounds, strict=True):
            if lowest is not None and place[0] in room.by_queue:
                seeks += [(*place, ref) for ref in handler_refs if ref in (lowest, highest)]
                if between := [ref for ref in handler_refs if lowest < ref < highest]:
                    left[place] = between
        if not left:
            return seeks
        unasked, bounds = left, tx.queries(*_bounds_queries(tx, left))


def _lock(tx: Tx, order: ClaimOrder, chosen: Sequence[Candidate]) -> tuple[list[Offer], Callable[[str], bool]]:
    """The chosen rows that nobody else holds and that still stand in the line, in the order of the line; and whether
    tasks of a queue may be started for the session: its credential is read once the rows are locked.
    """
    place = {candidate.task_id: number for number, candidate in enumerate(chosen)}
    sql = (
        f"SELECT {TASK_COLUMNS}, payload, payload_version,"
        " (SELECT resource_key FROM orbit_resource_key k WHERE k.resource_ref = orbit_task.resource_ref),"
        f" traceparent FROM orbit_task WHERE task_id IN ({dialect.placeholders(chosen)})"
        f" AND state = 'READY' AND lane IN (0, 1) ORDER BY task_id"
        f"{dialect.for_update(tx.connection, skip_locked=True)}"
    )
    credential = [] if order.starter is None else [principal_query(tx, order.starter.credential_id)]
    # The clock again: since the gates were looked at, another attempt may have ended, or a deadline have passed.
    rows, now, *found = tx.queries((sql, sorted(place)), tx.now_query(), *credential)
    tx.saw_now(now[0][0], again=True)
    consumer = consumer_of(tx, found[0]) if found else None
    offers = [Offer(from_columns(row[:-4]), *row[-4:]) for row in rows]
    offers.sort(key=lambda offer: place[offer.task.task_id])
    return offers, lambda queue_id: consumer is not None and consumer.in_scope(queue_id)


def _lock_resource_keys(tx: Tx, offers: Sequence[Offer], permits: dict[int, int | None], *, wait: bool) -> None:
    """Locks the keys of those tasks, in the order of their ids, and notes how many permits each has free.

    A later look at the line may need a key that comes before one that is locked already: that one is not waited for.
    None: somebody else is at it, and settles its waiters.
    """
    refs = {offer.task.resource_ref for offer in offers if offer.task.resource_ref is not None}
    highest = max((ref for ref, free in permits.items() if free is not None), default=0)
    for resource_ref in sorted(refs - permits.keys()):
        permits[resource_ref] = resources.free_permits(tx, resource_ref, skip_locked=not wait or resource_ref < highest)


def _take_permit(tx: Tx, task: TaskRow, permits: dict[int, int | None]) -> bool:
    """Counts a permit of the task's key, locked by now; puts the task out of sight when there is none."""
    assert task.resource_ref is not None
    free = permits[task.resource_ref]
    if free is None:
        return False
    if free < 1:
        resources.hold_back(tx, [task.task_id])
        return False
    permits[task.resource_ref] = free - 1
    return True


def _take(ledger: Ledger, order: ClaimOrder, task: TaskRow, *, starter: Starter | None) -> None:
    """Gives the session the task: running at once for a starter, else reserved."""
    now_us = ledger.tx.now_us
    changes = {
        "attempt_id": ids.new_id(now_us),
        "session_id": order.session_id,
        "fencing_token": task.fencing_token + 1,
    }
    if starter is not None:
        begin(ledger, task, starter, changes)
    else:
        changes["lease_until"] = now_us + settings.ORBIT.reservation_ms * US_PER_MS
        ledger.move(task, TaskState.RESERVED, changes=changes)


def _still_reserved(tx: Tx, reserved: Sequence[Offer]) -> list[Offer]:
    """Of reservations whose commit answer was lost, those that did take effect."""
    if not reserved:
        return []
    rows = tx.rows(
        "SELECT attempt_id FROM orbit_task WHERE task_id IN"
        f" ({dialect.placeholders(reserved)}) AND state IN ('RESERVED', 'RUNNING'){dialect.for_update(tx.connection)}",
        sorted(offer.task.task_id for offer in reserved),
    )
    present = {attempt_id for (attempt_id,) in rows}
    return [offer for offer in reserved if offer.task.attempt_id in present]
