"""Runs the claims that the scheduler allows, and hands the claimed tasks to connections.

A *claim* is a database transaction that reserves tasks for one worker, and a *turn* is the scheduler's permission to
run one. A claim normally runs in the claim pool. To save a commit, it can also be *lent* to another transaction: the
one that finishes attempts of its connection (`combined_claim`), or the one that accepts the tasks that its connection
is waiting for (`claim_for_new_work`).

After an empty claim, the scheduler suspends a queue until the next scan cycle. A claim is *short* if it gets
fewer tasks than it asked for. The dispatcher remembers why claims were empty or short, and lifts the suspension with
`scheduler.announce_work(...)` as soon as that reason is gone. With `is_certain=False`, the next claim is *speculative*: it
counts against the worker's few polls per cycle, so its turn is `counted`.

A worker's *reserve* is its room for prefetched tasks, beyond the slots in which it runs tasks. A *hint* is an in-memory
notification of a commit. A *permit* is one place under a concurrency limit.

Only the claim itself runs in a thread; all other code here runs on the event loop. A connection never waits for a
claim: it requests tasks with `want` and receives them through `deliver`.

A *claimant* describes what a worker may claim: its application, queues and handlers.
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


class WorkerConnection(Protocol):
    """A connection as the dispatcher sees it."""

    connection_id: str

    @property
    def slots(self) -> int:
        """How many tasks it may own, apart from its reserve."""

    @property
    def reserve(self) -> int:
        """How many of the tasks that it owns may be waiting for a slot."""

    @property
    def slow_keys(self) -> frozenset[tuple[str, str | None]]:
        """The fairness keys, each with its queue, that a claim must keep from filling the reserve."""

    @property
    def starter_for_claims(self) -> Starter | None:
        """The worker, if a claim may start attempts for it. None if the connection is offered reservations."""

    def capacity_after(self, ended: int) -> int:
        """The number of tasks to claim once `ended` attempts have finished."""

    def deliver(self, offers: Sequence[Offer]) -> None:
        """Receives committed reservations, which the connection must offer or release."""


class Dispatcher:
    """Connects the claim scheduler to the connections and the database. A server has one.

    `admit` throttles an application's claims. `running_attempts()` counts attempts by application, which breaks ties
    between their turns.
    """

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
        self._connections: dict[str, tuple[WorkerConnection, Claimant]] = {}
        self._silent: dict[str, SilentWorkerFilter] = {}  # by connection
        self._spreading: dict[str, Spreading] = {}  # by connection
        self._peers = Peers()  # Caches the workers of each namespace, on all servers.
        # Counts the claims that lose their tasks to other servers. The hub then polls for events less often.
        self.races = Races()
        # How long a task that a claim has left to other workers may wait before this worker takes it after all.
        self._patience_seconds = min(PATIENCE_SECONDS_MAX, scheduler.limits.cycle_seconds)
        self._credits: Credits = {}  # The state of the weighted round robin among the queues of STRICT namespaces.
        self._claims = Background()
        self._wake_up: asyncio.TimerHandle | None = None
        self._is_dispatch_scheduled = False
        # Queues and applications whose limit cut a claim short: a freed permit triggers a claim only for these.
        self._limited_queues: set[str] = set()
        self._limited_applications: set[str] = set()
        self._exhausted_queues: set[str] = set()  # Their last claim wanted more tasks than there were.
        self._filling_queues: set[str] = set()  # Their last claim got all the tasks that it wanted.
        self._slow_queues: set[str] = set()  # Their next task is probably slow, so only a free slot may take it.
        self._shared_queues: set[str] = set()  # Their last claim left tasks to other workers (`spreading.py`).

    # -- Connections

    def register(self, connection: WorkerConnection, claimant: Claimant) -> None:
        """Adds a connection. Nothing is claimed for it until it calls `want`."""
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
        """Records that the connection can take `capacity` more tasks. Call it whenever that number changes.

        At most `urgent_capacity` of them may have a priority above 0. None means no limit.
        """
        if connection_id in self._connections:
            connection, claimant = self._connections[connection_id]
            # Room beyond the reserve means that a slot is free.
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
            self.work_found(claimant.queue_ids)  # No hints reach a silent worker, so it may have missed work.

    # -- Hints

    def hint(self, hint: Hint) -> None:
        """Lifts the suspensions that a change, on this server or another, makes out of date."""
        if hint.kind is HintKind.WORK_ADDED:
            self._scheduler.announce_work(queue_id=hint.queue_id, handler_ref=hint.handler_ref or None)
        elif hint.kind is HintKind.CAME_DUE:
            self._scheduler.announce_work(application_id=hint.application_id, is_certain=False)
        elif hint.kind is HintKind.PERMIT_FREED:
            self._permit_freed(hint)
        elif hint.kind is HintKind.LIMITS_CHANGED:
            # This is rare and any limit may have been raised, so every affected waitlist claims again.
            self._scheduler.announce_work(queue_id=hint.queue_id or None, namespace_id=hint.namespace_id)
        else:
            return
        self._dispatch_soon()

    def backlogged_queues(self) -> set[str]:
        """Returns the queues whose last claim was full. They need no hint, as the next free slot claims anyway."""
        return self._filling_queues - self._scheduler.suspended_queues()

    def interest(self, *, skipped_queues: set[str]) -> Interest:
        """Returns which events of other servers can lead to a claim, apart from new work in `skipped_queues`."""
        waiting = [
            claimant for _, claimant in self._connections.values() if not skipped_queues.issuperset(claimant.queue_ids)
        ]
        queue_ids = {queue_id for claimant in waiting for queue_id in claimant.queue_ids} - skipped_queues
        return Interest(
            waiting_queues=queue_ids,
            waiting_namespaces={claimant.namespace_id for claimant in waiting if claimant.resource_keys},
            limited_queues=self._limited_queues & queue_ids,
            limited_applications=self._limited_applications & {claimant.application_id for claimant in waiting},
        )

    def _permit_freed(self, hint: Hint) -> None:
        """Resumes the claims that a limit of the queue, the application or a resource key had stopped."""
        if hint.queue_id in self._limited_queues:
            self._limited_queues.discard(hint.queue_id)
            self._scheduler.announce_work(queue_id=hint.queue_id)
        if hint.application_id in self._limited_applications:
            self._limited_applications.discard(hint.application_id)
            self._scheduler.announce_work(application_id=hint.application_id)
        if hint.resource_key:
            # The permit may have gone to a task in another queue, so a claim there is speculative.
            self._scheduler.announce_work(namespace_id=hint.namespace_id, resource_key=True, is_certain=False)

    def _slot_freed(self, claimant: Claimant) -> None:
        """Resumes the claims in this worker's queues whose next task was waiting for a free slot."""
        for queue_id in self._slow_queues.intersection(claimant.queue_ids):
            self._slow_queues.discard(queue_id)
            self._scheduler.announce_work(queue_id=queue_id)

    def _shares_changed(self, claimant: Claimant) -> None:
        """Resumes the claims in this worker's queues that left tasks to others, as the shares are out of date."""
        for queue_id in self._shared_queues.intersection(claimant.queue_ids):
            self._shared_queues.discard(queue_id)
            self._scheduler.announce_work(queue_id=queue_id)

    # -- Claims

    def _dispatch_soon(self) -> None:
        """Dispatches once per event loop iteration, after the scheduler has received all its events."""
        if not self._is_dispatch_scheduled:
            self._is_dispatch_scheduled = True
            asyncio.get_running_loop().call_soon(self._dispatch)

    def _dispatch(self) -> None:
        """Begins every claim that the scheduler allows now, and sets the timer for the next call."""
        self._is_dispatch_scheduled = False
        now = time.monotonic()
        wake_up_at = self._scheduler.next_wake_up(now)
        is_claim_due = wake_up_at is not None and wake_up_at <= now
        # Counting walks over all connections, and most calls find that no connection may claim.
        running_attempts = self._running_attempts() if is_claim_due else {}
        for turn in self._scheduler.take_turns(now, running_attempts):
            self._begin(turn, self._in_pool)
        self._schedule_wake_up(now)

    def _schedule_wake_up(self, now: float) -> None:
        if self._wake_up is not None:
            self._wake_up.cancel()
            self._wake_up = None
        wake_up_at = self._scheduler.next_wake_up(now)
        if wake_up_at is not None:
            self._wake_up = asyncio.get_running_loop().call_later(max(0.0, wake_up_at - now), self._dispatch)

    async def _in_pool(self, request: ClaimRequest) -> ClaimOutcome:
        return await self._pool.run(lambda: self._claim(request), key=request.claimant.application_id)

    def combined_claim(self, ended: Mapping[str, int], successor_queues: Iterable[str] = ()) -> LentClaim | None:
        """Lends the next claim, if it is for a connection whose attempts are about to end.

        `ended` counts those attempts by connection id. The caller runs the claim in the transaction that ends them,
        answers the workers, and then sets the outcome. That transaction may make the next task of a sequence ready
        in one of `successor_queues`, so those queues are resumed first.
        """
        for queue_id in successor_queues:
            self._scheduler.announce_work(queue_id=queue_id)
        for connection_id in ended.keys() & self._connections.keys():
            _, claimant = self._connections[connection_id]
            self._spreading[connection_id].attempts_ended(ended[connection_id], time.monotonic())
            self._shares_changed(claimant)
        for connection_id, count in ended.items():
            turn = self._next_of(connection_id, count)
            if turn is not None:
                return self._lend(turn)
        return None

    def has_run_out(self, queue_id: str) -> bool:
        """Whether the queue's last claim wanted more tasks than there were. Any thread may ask."""
        return queue_id in self._exhausted_queues

    def claim_for_new_work(self, queue_id: str, handler_ref: int) -> LentClaim | None:
        """Lends the next claim, if a worker with a free slot is waiting for a task of this queue and handler."""
        turn = self._scheduler.take_turn_for_new_task(queue_id, handler_ref, time.monotonic())
        return None if turn is None else self._lend(turn)

    def _lend(self, turn: ClaimTurn) -> LentClaim:
        """Begins a claim that the caller runs. It counts as running until the caller sets the returned future."""
        outcome: asyncio.Future[ClaimOutcome | None] = asyncio.get_running_loop().create_future()
        return self._begin(turn, lambda request: outcome), outcome

    def _next_of(self, connection_id: str, ended: int) -> ClaimTurn | None:
        """Takes the next turn if it is this connection's, counting the slots that `ended` attempts will free."""
        if connection_id not in self._connections:
            return None
        connection, claimant = self._connections[connection_id]
        slots = connection.capacity_after(ended)
        if not slots:
            return None
        # A finish may free the permit that a queue waits for. Its hint would come only after the commit.
        for queue_id in self._limited_queues.intersection(claimant.queue_ids):
            self._scheduler.announce_work(queue_id=queue_id)
        if slots > connection.reserve:
            self._slot_freed(claimant)
        turn = self._scheduler.take_turn_of(connection_id, slots, time.monotonic(), self._running_attempts())
        if turn is not None:
            self._limited_queues.difference_update(turn.queue_ids)
        return turn

    def _begin(self, turn: ClaimTurn, claim: Callable[[ClaimRequest], Awaitable[ClaimOutcome | None]]) -> ClaimRequest:
        """Builds the request for a turn, passes it to `claim`, and awaits the outcome in the background."""
        connection, claimant = self._connections[str(turn.connection_id)]
        is_strict = claimant.policy is Policy.STRICT
        # The allocation picks among the claimable tasks: by priority and queue weight, or else in index order.
        allocate: Allocate = Allocation(self._credits, claimant.namespace_id) if is_strict else in_order
        silent_filter = self._silent.get(connection.connection_id)
        if silent_filter is None:
            choose_tasks, slow_keys, share = allocate, connection.slow_keys, self._share(connection, turn)
        else:
            choose_tasks = silent_filter.restrict(allocate, turn.queue_ids, time.monotonic())
            # The filter may leave a slot free. If the claim also left a slow key's task for a free slot, the scheduler
            # would repeat the claim at once, so a silent worker's claims ignore slow keys.
            slow_keys, share = frozenset(), None
        request = ClaimRequest(
            claimant,
            turn.queue_ids,
            turn.limit,
            turn.urgent_limit,
            choose_tasks,
            starter=connection.starter_for_claims,
            starts_ahead=connection.reserve > 0,
            free_slots=turn.free_slots,
            slow_keys=slow_keys,
            is_speculative=turn.is_speculative,
            share=share,
        )
        self._claims.spawn(self._run(turn, allocate, connection, claim(request)), "claim")
        # Pause the application until the throttle admits it again, usually at once. This delays its next claim.
        # Delaying this one would block one of the few places for running claims.
        self._scheduler.set_throttled(claimant.application_id, is_throttled=True)
        self._admit(claimant.application_id, partial(self._resume, claimant.application_id))
        return request

    def _share(self, connection: WorkerConnection, turn: ClaimTurn) -> Share:
        """Returns the function that limits this claim to its worker's share of the tasks (`spreading.py`)."""
        own = Slots(owned=connection.slots - turn.free_slots, total=connection.slots)
        spreading = self._spreading[connection.connection_id]
        return spreading.for_claim(turn.queue_ids, own, time.monotonic(), prefetches=connection.reserve > 0)

    def _resume(self, application_id: str) -> None:
        self._scheduler.set_throttled(application_id, is_throttled=False)
        self._dispatch_soon()

    async def _run(
        self, turn: ClaimTurn, allocate: Allocate, connection: WorkerConnection, claim: Awaitable[ClaimOutcome | None]
    ) -> None:
        """Awaits a claim and reports its outcome, which is None if it failed or did not run."""
        outcome: ClaimOutcome | None = None
        began_ns = time.time_ns()
        try:
            outcome = await claim
        finally:
            # Report a failed claim too, or it would count as running forever. Any reservations that it made expire,
            # and the next cycle claims again.
            if outcome is None:
                self._filling_queues.difference_update(turn.queue_ids)
                self._scheduler.finished(turn, None, time.monotonic())
            else:
                self._claimed(turn, connection, outcome, began_ns)
                if isinstance(allocate, Allocation):
                    allocate.keep()  # The claim has committed, so save the credits that it spent.
            self._dispatch_soon()

    def _claimed(self, turn: ClaimTurn, connection: WorkerConnection, outcome: ClaimOutcome, began_ns: int) -> None:
        """Reports a committed claim to the scheduler, and delivers its tasks to the connection."""
        offers = outcome.offers
        if outcome.may_have_more:
            for queue_id in turn.queue_ids:
                self._scheduler.announce_work(queue_id=queue_id, is_certain=False)
        is_short = 0 < len(offers) < turn.limit
        self._scheduler.finished(
            turn,
            len(offers),
            time.monotonic(),
            exhausted=is_short,
            needs_free_slot=outcome.needs_free_slot,
            left_to_others=outcome.left_to_others,
        )
        self.races.note(connection.connection_id, outcome, expected_work=not turn.is_speculative)
        self._note_share(turn, outcome, prefetches=connection.reserve > 0)
        self._note_limits(turn, outcome)
        self._note_backlog(turn, outcome)
        if offers:
            tracing.claimed(offers, began_ns=began_ns, ended_ns=time.time_ns(), session_id=turn.claimant.session_id)
            connection.deliver(offers)  # A connection that has closed releases them.

    def _note_backlog(self, turn: ClaimTurn, outcome: ClaimOutcome) -> None:
        """Remembers whether the claim's queues ran out of tasks, and whether they filled the claim."""
        claimed = len(outcome.offers)
        if claimed < turn.limit and outcome.reason in (None, EmptyReason.NO_WORK):
            self._exhausted_queues.update(turn.queue_ids)
        else:
            self._exhausted_queues.difference_update(turn.queue_ids)
        if claimed == turn.limit:
            self._filling_queues.update(turn.queue_ids)
        else:
            self._filling_queues.difference_update(turn.queue_ids)

    def _note_share(self, turn: ClaimTurn, outcome: ClaimOutcome, *, prefetches: bool) -> None:
        """Arranges another claim for the tasks that were left to other workers, in case none takes them."""
        if not outcome.left_to_others:
            self._shared_queues.difference_update(turn.queue_ids)
            return
        self._shared_queues.update(turn.queue_ids)
        # A worker that prefetches leaves tasks only when its slots are full, so its next finish causes that claim. For
        # others, a timer does. A turn has one waitlist, so naming its first queue resumes all its queues.
        if not prefetches:
            asyncio.get_running_loop().call_later(
                self._patience_seconds + _TIMER_SLACK_SECONDS, self.work_found, turn.queue_ids[:1]
            )

    def _note_limits(self, turn: ClaimTurn, outcome: ClaimOutcome) -> None:
        """Remembers which limits may have cut the claim short, so that a freed permit triggers a claim at once.

        If a start rate or a hold allows another start before the next cycle, it also sets a timer to claim then.
        """
        # A claim that got some tasks does not say why it got no more, so any limit that applies may be the cause.
        is_short = 0 < len(outcome.offers) < turn.limit and not outcome.is_unlimited
        # An empty claim across several queues may hide that one of them is at its limit.
        may_hide_limit = turn.claimant.policy is Policy.STRICT and not outcome.offers and not outcome.is_unlimited
        if is_short or may_hide_limit or outcome.reason in _QUEUE_REASONS:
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
        """Lifts the suspensions of queues that are known to have work."""
        for queue_id in queue_ids:
            self._scheduler.announce_work(queue_id=queue_id)
        self._dispatch_soon()

    async def scan_unpolled_queues(self) -> None:
        """Finds work in the queues that connections with many queues skipped in this cycle.

        Hints announce accepted tasks, but not tasks that became due or were released on another server.
        """
        if queue_ids := self._scheduler.unpolled_queues():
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
