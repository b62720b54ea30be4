"""Runs the claims that the scheduler allows, and hands the claimed tasks to connections.

A claim runs in a pool of threads, or shares the transaction in which attempts of its connection end (`claim_beside`).

Everything here belongs to the event loop; only the claim itself runs in a thread. The control loop of a connection
never waits for any of it: a connection says what it wants (`want`) and is told what it got (`deliver`).
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Protocol

from tasks_app import overload, tracing
from tasks_app.attempt_items import Starter
from tasks_app.domain.tasks import claims, queues_with_work
from tasks_app.domain.tasks.claims import ClaimOrder, ClaimOutcome, EmptyReason, Offer
from tasks_app.hints import Hint, HintKind
from tasks_app.instants import US_PER_SECOND, process_now_us
from tasks_app.states import Policy
from tasks_app.threads import BoundedPool
from workers_app import telemetry
from workers_app.claiming.scheduler import Claimant, ClaimScheduler, ClaimTurn
from workers_app.claiming.strict_allocation import Allocation, StrictShares

# Each task brings a start, renewals and a result, none of which may be delayed. The throttle can only space out claims,
# so those of an application that floods the node must be small.
FLOODING_CLAIM_MAX = 2

# (application, then): calls `then` once the application may make another claim, usually at once.
Admit = Callable[[str, Callable[[], None]], object]


class Claiming(Protocol):
    """A connection as the dispatcher sees it."""

    connection_id: str

    @property
    def starts_at_once(self) -> Starter | None:
        """For whom a claim may start work; None: the connection is offered reservations."""

    def slots_after(self, ended: int) -> int:
        """How many tasks it will want once so many of its attempts have ended."""

    def deliver(self, offers: Sequence[Offer]) -> None:
        """Committed reservations that are this connection's now, to be delivered or given back."""


@dataclass(frozen=True, slots=True)
class Claimer:
    """What a connection's claims are made of."""

    connection: Claiming
    session_id: str
    application_id: str
    namespace_id: str
    policy: Policy
    queue_ids: tuple[str, ...]
    handler_refs: tuple[int, ...]
    resource_keys: bool


class Dispatcher:
    """See the module. `running_attempts()` counts attempts by application, for the order of turns that coincide."""

    def __init__(
        self,
        scheduler: ClaimScheduler,
        *,
        pool: BoundedPool,
        admit: Admit = lambda application_id, then: then(),
        database_now_us: Callable[[], int] = process_now_us,
        running_attempts: Callable[[], Mapping[str, int]] = Counter,
        claim: Callable[[ClaimOrder], ClaimOutcome] = claims.claim,
        with_work: Callable[[Collection[str]], list[str]] = queues_with_work.with_work,
    ) -> None:
        self._scheduler = scheduler
        self._pool = pool
        self._admit = admit
        self._database_now_us = database_now_us
        self._running_attempts = running_attempts
        self._claim = claim
        self._with_work = with_work
        self._claimers: dict[str, Claimer] = {}
        self._shares = StrictShares()
        self._tasks: set[asyncio.Task[None]] = set()
        self._wake_up: asyncio.TimerHandle | None = None
        self._is_pumping = False
        # Queues and applications whose limit closed a claim: what frees a permit there is news for these lines.
        self._limited_queues: set[str] = set()
        self._limited_applications: set[str] = set()

    # -- Connections

    def register(self, claimer: Claimer) -> None:
        """A connection has been welcomed. It wants nothing yet."""
        self._claimers[claimer.connection.connection_id] = claimer
        self._scheduler.register(
            claimer.connection.connection_id,
            Claimant(
                application_id=claimer.application_id,
                namespace_id=claimer.namespace_id,
                policy=claimer.policy,
                queue_ids=claimer.queue_ids,
                capabilities=frozenset(claimer.handler_refs),
                resource_keys=claimer.resource_keys,
            ),
        )

    def unregister(self, connection_id: str) -> None:
        """The connection makes no claims any more. What a running claim still brings is handed to `deliver`."""
        if connection_id in self._claimers:
            self._scheduler.unregister(connection_id)
            del self._claimers[connection_id]
            self._pump_soon()

    def want(self, connection_id: str, capacity: int, *, urgent_capacity: int | None = None) -> None:
        """The connection can hold `capacity` tasks more; told whenever that changes."""
        if connection_id in self._claimers:
            self._scheduler.request(connection_id, capacity, time.monotonic(), urgent_capacity=urgent_capacity)
            self._pump_soon()

    def claimer(self, connection_id: str) -> Claimer | None:
        """What the connection's claims are made of, while it makes any."""
        return self._claimers.get(connection_id)

    # -- Hints

    def hint(self, hint: Hint) -> None:
        """Something changed, here or on another node."""
        if hint.kind is HintKind.WORK_ADDED:
            self._scheduler.clear(queue_id=hint.queue_id, capability=hint.handler_ref or None)
        elif hint.kind is HintKind.CAME_DUE:
            self._scheduler.clear(application_id=hint.application_id, work_known=False)
        elif hint.kind is HintKind.PERMIT_FREED:
            self._permit_freed(hint)
        elif hint.kind is HintKind.LIMITS_CHANGED:
            # Rare, and it may open what any limit closed: the lines are asked again whatever closed them.
            self._scheduler.clear(queue_id=hint.queue_id or None, namespace_id=hint.namespace_id)
        else:
            return
        self._pump_soon()

    def _permit_freed(self, hint: Hint) -> None:
        if hint.queue_id in self._limited_queues:
            self._limited_queues.discard(hint.queue_id)
            self._scheduler.clear(queue_id=hint.queue_id)
        if self._limited_applications:
            for application_id in self._applications_of(hint.namespace_id):
                self._limited_applications.discard(application_id)
                self._scheduler.clear(application_id=application_id)
        if hint.resource_key:
            # Its permit may have gone to a waiter in another queue: to look there is speculative.
            self._scheduler.clear(namespace_id=hint.namespace_id, resource_key=True, work_known=False)

    def _applications_of(self, namespace_id: str) -> set[str]:
        return {
            claimer.application_id
            for claimer in self._claimers.values()
            if claimer.namespace_id == namespace_id and claimer.application_id in self._limited_applications
        }

    # -- Claims

    def _pump_soon(self) -> None:
        """Once per turn of the loop, after everything that it brought was told to the scheduler."""
        if not self._is_pumping:
            self._is_pumping = True
            asyncio.get_running_loop().call_soon(self._pump)

    def _pump(self) -> None:
        self._is_pumping = False
        now = time.monotonic()
        # Counting walks over all connections, and most calls find that nobody may claim.
        at = self._scheduler.next_wake_up(now)
        for turn in self._scheduler.next(now, self._running_attempts() if at is not None and at <= now else {}):
            self._begin(turn, self._in_pool)
        if self._wake_up is not None:
            self._wake_up.cancel()
            self._wake_up = None
        at = self._scheduler.next_wake_up(now)
        if at is not None:
            self._wake_up = asyncio.get_running_loop().call_later(max(0.0, at - now), self._pump)

    async def _in_pool(self, order: ClaimOrder) -> ClaimOutcome:
        return await self._pool.run(lambda: self._claim(order), key=order.application_id)

    def claim_beside(self, ended: Mapping[str, int]) -> tuple[ClaimOrder, asyncio.Future[ClaimOutcome | None]] | None:
        """The claim that may share the transaction in which attempts end, so many of each connection: if the next turn
        is that of one of them. The caller tells what became of it, once it has answered those whose attempts ended.
        """
        turn = next(filter(None, map(self._next_of, ended, ended.values())), None)
        if turn is None:
            return None
        outcome: asyncio.Future[ClaimOutcome | None] = asyncio.get_running_loop().create_future()
        return self._begin(turn, lambda order: outcome), outcome

    def _next_of(self, connection_id: str, ended: int) -> ClaimTurn | None:
        claimer = self._claimers.get(connection_id)
        if claimer is None or not (slots := claimer.connection.slots_after(ended)):
            return None
        # What ends may free the permit that a queue waits for. The hint of that would come only after the commit.
        for queue_id in self._limited_queues.intersection(claimer.queue_ids):
            self._scheduler.clear(queue_id=queue_id)
        turn = self._scheduler.next_of(connection_id, slots, time.monotonic(), self._running_attempts())
        if turn is not None:
            self._limited_queues.difference_update(turn.queue_ids)
        return turn

    def _begin(self, turn: ClaimTurn, claim: Callable[[ClaimOrder], Awaitable[ClaimOutcome | None]]) -> ClaimOrder:
        claimer = self._claimers[str(turn.connection_id)]
        if turn.application_id in overload.flooding:
            turn = replace(turn, limit=min(turn.limit, FLOODING_CLAIM_MAX))
        allocation = self._shares.allocation(turn.namespace_id) if turn.policy is Policy.STRICT else None
        order = ClaimOrder(
            application_id=turn.application_id,
            namespace_id=turn.namespace_id,
            queue_ids=turn.queue_ids,
            handler_refs=claimer.handler_refs,
            resource_keys=claimer.resource_keys,
            limit=turn.limit,
            session_id=claimer.session_id,
            urgent_limit=turn.urgent_limit,
            starter=claimer.connection.starts_at_once,
            **({} if allocation is None else {"allocate": allocation}),
        )
        task = asyncio.get_running_loop().create_task(self._run(turn, claimer, claim(order), allocation))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        # The next claim waits for this one's admission: a claim that waited itself would hold a place of the node's.
        self._scheduler.pause(turn.application_id, paused=True)
        self._admit(turn.application_id, partial(self._resume, turn.application_id))
        return order

    def _resume(self, application_id: str) -> None:
        self._scheduler.pause(application_id, paused=False)
        self._pump_soon()

    async def _run(
        self,
        turn: ClaimTurn,
        claimer: Claimer,
        claim: Awaitable[ClaimOutcome | None],
        allocation: Allocation | None,
    ) -> None:
        outcome: ClaimOutcome | None = None
        began_ns = time.time_ns()
        try:
            outcome = await claim
        except Exception as error:
            # Reservations of unknown fate return by their lease; the next cycle asks again. A fault of ours must not
            # take the scheduler's place away for ever either.
            telemetry.failed("claim", error)
        finally:
            self._ended(turn, claimer, outcome, began_ns)
        if allocation is not None and outcome is not None:
            allocation.keep()

    def _ended(self, turn: ClaimTurn, claimer: Claimer, outcome: ClaimOutcome | None, began_ns: int) -> None:
        now = time.monotonic()
        if outcome is None:
            self._scheduler.finished(turn, None, now)
        else:
            count = len(outcome.offers)
            if outcome.look_again:
                for queue_id in turn.queue_ids:
                    self._scheduler.clear(queue_id=queue_id, work_known=False)
            self._scheduler.finished(turn, count, now, dry=0 < count < turn.limit)
            self._note_limits(turn, outcome)
            if outcome.offers:
                tracing.claimed(
                    outcome.offers, began_ns=began_ns, ended_ns=time.time_ns(), session_id=claimer.session_id
                )
                # Also to a connection that is gone by now: it gives them back.
                claimer.connection.deliver(outcome.offers)
        self._pump_soon()

    def _note_limits(self, turn: ClaimTurn, outcome: ClaimOutcome) -> None:
        """Remember what may have closed the claim, so that a permit which frees there is answered at once."""
        is_short = 0 < len(outcome.offers) < turn.limit and not outcome.is_unlimited
        across = turn.policy is Policy.STRICT and not outcome.offers  # one of several queues may be at its limit
        if is_short or across or outcome.reason in (EmptyReason.QUEUE_LIMIT, EmptyReason.QUEUE_PAUSED):
            self._limited_queues.update(turn.queue_ids)
        if is_short or outcome.reason is EmptyReason.APPLICATION_LIMIT:
            self._limited_applications.add(turn.application_id)
        if outcome.retry_at is not None and outcome.reason is EmptyReason.START_RATE:
            seconds = (outcome.retry_at - self._database_now_us()) / US_PER_SECOND
            queue_id = turn.queue_ids[0]
            if seconds < self._scheduler.limits.cycle_seconds:  # later the cycle's end comes first
                asyncio.get_running_loop().call_later(max(0.0, seconds), self._budget_freed, queue_id)

    def look_again(self, claimer: Claimer) -> None:
        """Something urgent waits for a slot that has just become free: empty answers of its lines are out of date."""
        for queue_id in claimer.queue_ids:
            self._scheduler.clear(queue_id=queue_id)
        self._pump_soon()

    async def look_at_queues_left_out(self) -> None:
        """Find work in queues that connections with many of them did not get to in this cycle.

        What is accepted is told by hints; what came due or was given back on another node is not.
        """
        queue_ids = self._scheduler.left_out()
        if queue_ids:
            for queue_id in await self._pool.run(lambda: self._with_work(queue_ids)):
                self._scheduler.clear(queue_id=queue_id)
            self._pump_soon()

    def _budget_freed(self, queue_id: str) -> None:
        self._scheduler.clear(queue_id=queue_id)
        self._pump_soon()

    def measure(self) -> None:
        """Show what the scheduler is doing; called now and then."""
        occupancy = self._scheduler.occupancy
        telemetry.CLAIM_REQUESTS.labels(standing="waiting").set(occupancy.waiting)
        telemetry.CLAIM_REQUESTS.labels(standing="running").set(occupancy.running)
        telemetry.CLAIM_REQUESTS.labels(standing="unqueued").set(occupancy.unqueued)
        telemetry.OCCUPANCY.set(occupancy.running / self._scheduler.limits.claims_at_once)
        telemetry.EMPTY_ANSWERS.set(occupancy.empty_answers)

    # -- Shutting down

    def shut_down(self) -> None:
        """Cancel waiting requests; running claims end, and what they bring is handed on to be given back."""
        self._scheduler.shut_down()
        if self._wake_up is not None:
            self._wake_up.cancel()

    @property
    def claims_running(self) -> int:
        return len(self._tasks)
