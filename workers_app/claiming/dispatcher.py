"""Runs the claims that the scheduler allows, and hands the claimed tasks to connections.

A claim runs in a thread pool, in the transaction that finishes attempts of its connection (`combined_claim`), or in
the one that accepts the tasks that its connection is waiting for (`claim_for_new_work`).

Only the claim itself runs in a thread; all other code here runs on the event loop. A connection never waits for a
claim: it requests tasks with `want` and receives them through `deliver`.
"""

import asyncio
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from typing import Protocol

from tasks_app.domain.tasks.claims import claims
from tasks_app.domain.tasks.claims.candidates import queues_with_work
from tasks_app.domain.tasks.claims.values import (
    Allocate,
    ClaimOutcome,
    ClaimRequest,
    EmptyReason,
    Offer,
    Share,
    in_order,
)
from tasks_app.instants import US_PER_SECOND, process_now_us
from tasks_app.observability import tracing
from tasks_app.rules.attempt_items import Claimant, Starter
from tasks_app.runtime.hints import Hint, HintKind
from tasks_app.runtime.threads import BoundedPool
from tasks_app.states import Policy
from workers_app import telemetry
from workers_app.background import Background
from workers_app.claiming.peers import Peers, Slots
from workers_app.claiming.races import Races
from workers_app.claiming.scheduler import ClaimScheduler, ClaimTurn
from workers_app.claiming.silent_workers import SilentWorkerFilter
from workers_app.claiming.spreading import PATIENCE_SECONDS_MAX, Spreading
from workers_app.claiming.tier_shares import Allocation, Credits
from workers_app.event_queries import Interest

# (application, then): calls `then` once the application may make another claim, usually at once.
Admit = Callable[[str, Callable[[], None]], object]
# A claim for the caller to run in its own transaction, and the future that it must then give the outcome.
LentClaim = tuple[ClaimRequest, asyncio.Future[ClaimOutcome | None]]

_TIMER_SLACK_SECONDS = 0.01  # An event loop's timer may fire slightly early.
_QUEUE_REASONS = (EmptyReason.QUEUE_LIMIT, EmptyReason.QUEUE_PAUSED, EmptyReason.KEY_LIMIT)


class Claiming(Protocol):
    """A connection as the dispatcher sees it."""

    connection_id: str

    @property
    def slots(self) -> int:
        """How many tasks it may hold, apart from its reserve."""

    @property
    def reserve(self) -> int:
        """How many of the tasks that it holds may be waiting for a slot."""

    @property
    def slow_keys(self) -> frozenset[tuple[str, str | None]]:
        """The fairness keys, each with its queue, that a claim must keep from filling the reserve."""

    @property
    def starts_at_once(self) -> Starter | None:
        """The worker, if a claim may start attempts for it. None if the connection is offered reservations."""

    def slots_after(self, ended: int) -> int:
        """The number of tasks to claim once `ended` attempts have finished."""

    def deliver(self, offers: Sequence[Offer]) -> None:
        """Receives committed reservations, which the connection must offer or release."""


class Dispatcher:
    """`running_attempts()` counts attempts by application, which breaks ties between their turns."""

    def __init__(
        self,
        scheduler: ClaimScheduler,
        *,
        pool: BoundedPool,
        admit: Admit = lambda application_id, then: then(),
        database_now_us: Callable[[], int] = process_now_us,
        running_attempts: Callable[[], Mapping[str, int]] = Counter,
        claim: Callable[[ClaimRequest], ClaimOutcome] = claims.claim,
        with_work: Callable[[Collection[str]], list[str]] = queues_with_work,
    ) -> None:
        self._scheduler = scheduler
        self._pool = pool
        self._admit = admit
        self._database_now_us = database_now_us
        self._running_attempts = running_attempts
        self._claim = claim
        self._with_work = with_work
        self._connections: dict[str, tuple[Claiming, Claimant]] = {}
        self._silent: dict[str, SilentWorkerFilter] = {}  # by connection
        self._spreading: dict[str, Spreading] = {}  # by connection
        self._peers = Peers()
        self.races = Races()
        self._patience_seconds = min(PATIENCE_SECONDS_MAX, scheduler.limits.cycle_seconds)
        self._credits: Credits = {}
        self._claims = Background()
        self._wake_up: asyncio.TimerHandle | None = None
        self._is_dispatch_scheduled = False
        # Queues and applications whose limit cut a claim short: a freed permit triggers a claim only for these.
        self._limited_queues: set[str] = set()
        self._limited_applications: set[str] = set()
        self._exhausted_queues: set[str] = set()
        self._filling_queues: set[str] = set()  # Their last claim got all the tasks that it wanted.
        self._slow_queues: set[str] = set()  # Their next task is claimed only for a free slot (`slow_keys.py`).
        self._shared_queues: set[str] = set()  # Their last claim left tasks to other workers (`spreading.py`).

    # -- Connections

    def register(self, connection: Claiming, claimant: Claimant) -> None:
        self._connections[connection.connection_id] = connection, claimant
        self._scheduler.register(connection.connection_id, claimant)
        self._spreading[connection.connection_id] = Spreading(claimant, self._peers, self._patience_seconds)
        self.races.register(connection.connection_id)
        self._peers.forget(claimant.namespace_id)

    def unregister(self, connection_id: str) -> None:
        """Stops claiming for the connection. The tasks of a running claim still go to its `deliver`."""
        if connection_id in self._connections:
            self._scheduler.unregister(connection_id)
            _, claimant = self._connections.pop(connection_id)
            self._silent.pop(connection_id, None)
            del self._spreading[connection_id]
            self.races.unregister(connection_id)
            self._peers.forget(claimant.namespace_id)
            self._shares_changed(claimant)
            self._exhausted_queues.difference_update(claimant.queue_ids)
            self._filling_queues.difference_update(claimant.queue_ids)
            self._dispatch_soon()

    def want(self, connection_id: str, capacity: int, *, urgent_capacity: int | None = None) -> None:
        """Records that the connection can take `capacity` more tasks. Call it whenever that number changes."""
        if connection_id in self._connections:
            connection, claimant = self._connections[connection_id]
            if capacity > connection.reserve:
                self._slot_freed(claimant)
            self._scheduler.set_reserve(connection_id, connection.reserve)
            self._scheduler.request(connection_id, capacity, time.monotonic(), urgent_capacity=urgent_capacity)
            self._dispatch_soon()

    def set_silent(self, connection_id: str, *, is_silent: bool) -> None:
        """Limits the connection to the tasks that others leave waiting (`silent_workers.py`), or lifts that limit."""
        if connection_id not in self._connections or is_silent == (connection_id in self._silent):
            return
        self._scheduler.set_silent(connection_id, is_silent=is_silent)
        if is_silent:
            self._silent[connection_id] = SilentWorkerFilter(self._scheduler.limits.cycle_seconds)
            self._dispatch_soon()
        else:
            del self._silent[connection_id]
            _, claimant = self._connections[connection_id]
            self.work_found(claimant.queue_ids)  # It has missed the hints.

    # -- Hints

    def hint(self, hint: Hint) -> None:
        """Clears the cached empty results that a change, on this node or another, makes out of date."""
        if hint.kind is HintKind.WORK_ADDED:
            self._scheduler.clear(queue_id=hint.queue_id, handler_ref=hint.handler_ref or None)
        elif hint.kind is HintKind.CAME_DUE:
            self._scheduler.clear(application_id=hint.application_id, work_known=False)
        elif hint.kind is HintKind.PERMIT_FREED:
            self._permit_freed(hint)
        elif hint.kind is HintKind.LIMITS_CHANGED:
            # This is rare and any limit may have been raised, so every affected waitlist claims again.
            self._scheduler.clear(queue_id=hint.queue_id or None, namespace_id=hint.namespace_id)
        else:
            return
        self._dispatch_soon()

    def backlogged_queues(self) -> set[str]:
        """The queues in which the next free slot claims without waiting for a hint."""
        return self._filling_queues - self._scheduler.suspended_queues()

    def interest(self, *, skipped_queues: set[str]) -> Interest:
        """The events on other nodes that can lead to a claim, apart from new work in `skipped_queues`."""
        waiting = [one for _, one in self._connections.values() if not skipped_queues.issuperset(one.queue_ids)]
        queue_ids = set().union(*(one.queue_ids for one in waiting)) - skipped_queues
        return Interest(
            waiting_queues=queue_ids,
            waiting_namespaces={one.namespace_id for one in waiting if one.resource_keys},
            limited_queues=self._limited_queues & queue_ids,
            limited_applications=self._limited_applications & {one.application_id for one in waiting},
        )

    def _permit_freed(self, hint: Hint) -> None:
        if hint.queue_id in self._limited_queues:
            self._limited_queues.discard(hint.queue_id)
            self._scheduler.clear(queue_id=hint.queue_id)
        if hint.application_id in self._limited_applications:
            self._limited_applications.discard(hint.application_id)
            self._scheduler.clear(application_id=hint.application_id)
        if hint.resource_key:
            # The permit may have gone to a task in another queue, so a claim there is speculative.
            self._scheduler.clear(namespace_id=hint.namespace_id, resource_key=True, work_known=False)

    def _slot_freed(self, claimant: Claimant) -> None:
        for queue_id in self._slow_queues.intersection(claimant.queue_ids):
            self._slow_queues.discard(queue_id)
            self._scheduler.clear(queue_id=queue_id)

    def _shares_changed(self, claimant: Claimant) -> None:
        for queue_id in self._shared_queues.intersection(claimant.queue_ids):
            self._shared_queues.discard(queue_id)
            self._scheduler.clear(queue_id=queue_id)

    # -- Claims

    def _dispatch_soon(self) -> None:
        """Dispatches once per event loop iteration, after the scheduler has received all its events."""
        if not self._is_dispatch_scheduled:
            self._is_dispatch_scheduled = True
            asyncio.get_running_loop().call_soon(self._dispatch)

    def _dispatch(self) -> None:
        self._is_dispatch_scheduled = False
        now = time.monotonic()
        # Counting walks over all connections, and most calls find that no connection may claim.
        at = self._scheduler.next_wake_up(now)
        for turn in self._scheduler.next(now, self._running_attempts() if at is not None and at <= now else {}):
            self._begin(turn, self._in_pool)
        if self._wake_up is not None:
            self._wake_up.cancel()
            self._wake_up = None
        at = self._scheduler.next_wake_up(now)
        if at is not None:
            self._wake_up = asyncio.get_running_loop().call_later(max(0.0, at - now), self._dispatch)

    async def _in_pool(self, request: ClaimRequest) -> ClaimOutcome:
        return await self._pool.run(lambda: self._claim(request), key=request.claimant.application_id)

    def combined_claim(self, ended: Mapping[str, int], successor_queues: Iterable[str] = ()) -> LentClaim | None:
        """The next claim, if it is for one of the connections whose attempts are about to end (`ended` counts them).

        The caller runs it in the transaction that ends them, answers the workers, and then sets the outcome.
        That transaction may wake the next task of a sequence in `successor_queues`.
        """
        for queue_id in successor_queues:
            self._scheduler.clear(queue_id=queue_id)
        for connection_id in ended.keys() & self._connections.keys():
            _, claimant = self._connections[connection_id]
            self._spreading[connection_id].attempts_ended(ended[connection_id], time.monotonic())
            self._shares_changed(claimant)
        return self._lend(next(filter(None, map(self._next_of, ended, ended.values())), None))

    def has_run_out(self, queue_id: str) -> bool:
        """Whether the queue's last claim wanted more tasks than there were. Any thread may ask."""
        return queue_id in self._exhausted_queues

    def claim_for_new_work(self, queue_id: str, handler_ref: int) -> LentClaim | None:
        """The next claim, if a worker with a free slot is waiting for such a task."""
        return self._lend(self._scheduler.next_for_new_work(queue_id, handler_ref, time.monotonic()))

    def _lend(self, turn: ClaimTurn | None) -> LentClaim | None:
        if turn is None:
            return None
        outcome: asyncio.Future[ClaimOutcome | None] = asyncio.get_running_loop().create_future()
        return self._begin(turn, lambda request: outcome), outcome

    def _next_of(self, connection_id: str, ended: int) -> ClaimTurn | None:
        if connection_id not in self._connections:
            return None
        connection, claimant = self._connections[connection_id]
        if not (slots := connection.slots_after(ended)):
            return None
        # A finish may free the permit that a queue waits for. Its hint would come only after the commit.
        for queue_id in self._limited_queues.intersection(claimant.queue_ids):
            self._scheduler.clear(queue_id=queue_id)
        if slots > connection.reserve:
            self._slot_freed(claimant)
        turn = self._scheduler.next_of(connection_id, slots, time.monotonic(), self._running_attempts())
        if turn is not None:
            self._limited_queues.difference_update(turn.queue_ids)
        return turn

    def _begin(self, turn: ClaimTurn, claim: Callable[[ClaimRequest], Awaitable[ClaimOutcome | None]]) -> ClaimRequest:
        connection, claimant = self._connections[str(turn.connection_id)]
        is_strict = claimant.policy is Policy.STRICT
        allocate = Allocation(self._credits, claimant.namespace_id) if is_strict else in_order
        leftovers = self._silent.get(connection.connection_id)
        request = ClaimRequest(
            claimant,
            turn.queue_ids,
            turn.limit,
            turn.urgent_limit,
            allocate if leftovers is None else leftovers.restrict(allocate, turn.queue_ids, time.monotonic()),
            starter=connection.starts_at_once,
            starts_ahead=connection.reserve > 0,
            free_slots=turn.free_slots,
            # A claim that leaves both a slow key's task and a free slot would be repeated at once.
            slow_keys=connection.slow_keys if leftovers is None else frozenset(),
            is_speculative=turn.counted,
            share=self._share(connection, turn) if leftovers is None else None,
        )
        self._claims.spawn(self._run(turn, allocate, connection, claim(request)), "claim")
        # The throttle delays the next claim, not this one: a delayed claim would occupy one of the node's claim slots.
        self._scheduler.pause(claimant.application_id, paused=True)
        self._admit(claimant.application_id, partial(self._resume, claimant.application_id))
        return request

    def _share(self, connection: Claiming, turn: ClaimTurn) -> Share:
        own = Slots(owned=connection.slots - turn.free_slots, total=connection.slots)
        spreading = self._spreading[connection.connection_id]
        return spreading.for_claim(turn.queue_ids, own, time.monotonic(), prefetches=connection.reserve > 0)

    def _resume(self, application_id: str) -> None:
        self._scheduler.pause(application_id, paused=False)
        self._dispatch_soon()

    async def _run(
        self, turn: ClaimTurn, allocate: Allocate, connection: Claiming, claim: Awaitable[ClaimOutcome | None]
    ) -> None:
        outcome: ClaimOutcome | None = None
        began_ns = time.time_ns()
        try:
            outcome = await claim
        finally:
            # Report a failed claim too, or it would occupy its slot forever. Any reservations that it made expire, and
            # the next cycle claims again.
            if outcome is None:
                self._filling_queues.difference_update(turn.queue_ids)
                self._scheduler.finished(turn, None, time.monotonic())
            else:
                self._claimed(turn, connection, outcome, began_ns)
                if isinstance(allocate, Allocation):
                    allocate.keep()
            self._dispatch_soon()

    def _claimed(self, turn: ClaimTurn, connection: Claiming, outcome: ClaimOutcome, began_ns: int) -> None:
        offers = outcome.offers
        if outcome.may_have_more:
            for queue_id in turn.queue_ids:
                self._scheduler.clear(queue_id=queue_id, work_known=False)
        is_short, now = 0 < len(offers) < turn.limit, time.monotonic()
        self._scheduler.finished(
            turn,
            len(offers),
            now,
            exhausted=is_short,
            needs_slot=outcome.needs_free_slot,
            left_to_others=outcome.left_to_others,
        )
        self.races.note(connection.connection_id, outcome, expected_work=not turn.counted)
        self._note_share(turn, outcome, prefetches=connection.reserve > 0)
        self._note_limits(turn, outcome)
        if len(offers) < turn.limit and outcome.reason in (None, EmptyReason.NO_WORK):
            self._exhausted_queues.update(turn.queue_ids)
        else:
            self._exhausted_queues.difference_update(turn.queue_ids)
        if len(offers) == turn.limit:
            self._filling_queues.update(turn.queue_ids)
        else:
            self._filling_queues.difference_update(turn.queue_ids)
        if offers:
            tracing.claimed(offers, began_ns=began_ns, ended_ns=time.time_ns(), session_id=turn.claimant.session_id)
            connection.deliver(offers)  # A connection that has closed releases them.

    def _note_share(self, turn: ClaimTurn, outcome: ClaimOutcome, *, prefetches: bool) -> None:
        """Arranges another claim for the tasks that were left to other workers, in case none takes them."""
        if not outcome.left_to_others:
            self._shared_queues.difference_update(turn.queue_ids)
            return
        self._shared_queues.update(turn.queue_ids)
        if not prefetches:  # Otherwise the worker's slots are full, and the next finish causes that claim.
            asyncio.get_running_loop().call_later(
                self._patience_seconds + _TIMER_SLACK_SECONDS, self.work_found, turn.queue_ids[:1]
            )

    def _note_limits(self, turn: ClaimTurn, outcome: ClaimOutcome) -> None:
        """Remembers which limits may have cut the claim short, so that a freed permit triggers a claim at once."""
        is_short = 0 < len(outcome.offers) < turn.limit and not outcome.is_unlimited
        # An empty claim across several queues may hide that one of them is at its limit.
        across = turn.claimant.policy is Policy.STRICT and not outcome.offers and not outcome.is_unlimited
        if is_short or across or outcome.reason in _QUEUE_REASONS:
            self._limited_queues.update(turn.queue_ids)
        if is_short or outcome.reason is EmptyReason.APPLICATION_LIMIT:
            self._limited_applications.add(turn.claimant.application_id)
        if outcome.needs_free_slot:
            self._slow_queues.update(turn.queue_ids)
        if outcome.retry_at is not None:
            seconds = (outcome.retry_at - self._database_now_us()) / US_PER_SECOND
            if seconds < self._scheduler.limits.cycle_seconds:  # Otherwise the next cycle claims first.
                asyncio.get_running_loop().call_later(max(0.0, seconds), self.work_found, turn.queue_ids[:1])

    def work_found(self, queue_ids: Iterable[str]) -> None:
        """Clears the cached empty results of queues that are known to have work."""
        for queue_id in queue_ids:
            self._scheduler.clear(queue_id=queue_id)
        self._dispatch_soon()

    async def scan_skipped_queues(self) -> None:
        """Finds work in the queues that connections with many queues skipped in this cycle.

        Hints announce accepted tasks, but not tasks that became due or were released on another node.
        """
        if queue_ids := self._scheduler.skipped_queues():
            self.work_found(await self._pool.run(lambda: self._with_work(queue_ids)))

    def measure(self) -> None:
        """Updates the metrics of the scheduler."""
        occupancy = self._scheduler.occupancy
        telemetry.CLAIM_REQUESTS.labels(standing="waiting").set(occupancy.waiting)
        telemetry.CLAIM_REQUESTS.labels(standing="running").set(occupancy.running)
        telemetry.CLAIM_REQUESTS.labels(standing="unqueued").set(occupancy.unqueued)
        telemetry.OCCUPANCY.set(occupancy.running / self._scheduler.limits.claims_at_once)
        telemetry.EMPTY_ANSWERS.set(occupancy.empty_answers)

    # -- Shutting down

    def shut_down(self) -> None:
        """Cancels waiting requests. Running claims finish, and their connections release the tasks."""
        self._scheduler.shut_down()
        if self._wake_up is not None:
            self._wake_up.cancel()

    @property
    def claims_running(self) -> int:
        return len(self._claims.tasks)
