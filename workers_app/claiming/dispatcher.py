"""Runs the claims that the scheduler allows, and hands the claimed tasks to connections.

A claim normally runs in the claim pool. To save a commit, it can instead be lent to a transaction that finishes the
worker's attempts or accepts tasks for it (`combined_claim`). Only the claim's transaction runs in a thread.

The dispatcher also turns hints into announcements, and tells the event tail which events it needs.

`LastClaims` remembers why each queue's last claim got fewer tasks than it asked for. The dispatcher tells it when a
slot or a permit is freed, or the workers' shares change. If that removes the reason, `LastClaims` announces work.
"""

import asyncio
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from functools import partial

from tasks_app.domain.core.claims import claims
from tasks_app.domain.core.claims.ready_queues import queues_with_work
from tasks_app.domain.core.claims.values import Allocate, ClaimOutcome, ClaimRequest, in_order
from tasks_app.instants import US_PER_SECOND, process_now_us
from tasks_app.observability import tracing
from tasks_app.rules.attempt_items import Claimant
from tasks_app.runtime.hints import Hint, HintKind
from tasks_app.runtime.threads import BoundedPool
from tasks_app.states import Policy
from workers_app import telemetry
from workers_app.background import Background
from workers_app.claiming.last_claims import LastClaims
from workers_app.claiming.registrations import Registration, WorkerConnection
from workers_app.claiming.scheduler import ClaimScheduler, ClaimTurn
from workers_app.claiming.spreading import PATIENCE_SECONDS_MAX, Peers, Races, SilentWorkerFilter, Spreading
from workers_app.claiming.tier_shares import Allocation, Credits
from workers_app.event_tail import Interest

# The throttle. It calls the function once the application may claim again.
Admit = Callable[[str, Callable[[], None]], object]
# The future's result is None if the claim failed or did not run.
LentClaim = tuple[ClaimRequest, asyncio.Future[ClaimOutcome | None]]

_TIMER_SLACK_SECONDS = 0.01  # An event loop's timer may fire slightly early.


class Dispatcher:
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
        self._queues_with_work = with_work
        self._registrations: dict[str, Registration] = {}
        self._last_claims = LastClaims(scheduler)
        self._peers = Peers()
        self.races = Races()
        self._patience_seconds = min(PATIENCE_SECONDS_MAX, scheduler.limits.cycle_seconds)
        # Under STRICT, queues take turns by weight. These are their positions in that round robin.
        self._credits: Credits = {}
        self._running_claims = Background()
        self._wake_up: asyncio.TimerHandle | None = None
        self._is_dispatch_scheduled = False

    def register(self, connection: WorkerConnection, claimant: Claimant) -> None:
        spreading = Spreading(claimant, self._peers, self._patience_seconds)
        self._registrations[connection.connection_id] = Registration(connection, claimant, spreading)
        self._scheduler.register(connection.connection_id, claimant)
        self.races.register(connection.connection_id)
        self._peers.forget(claimant.namespace_id)

    def unregister(self, connection_id: str) -> None:
        """Stops claiming for the connection. The tasks of a running claim still go to its `deliver`."""
        if connection_id not in self._registrations:
            return
        self._scheduler.unregister(connection_id)
        claimant = self._registrations.pop(connection_id).claimant
        self.races.unregister(connection_id)
        self._peers.forget(claimant.namespace_id)
        self._last_claims.worker_left(claimant)
        self._dispatch_soon()

    def want(self, connection_id: str, capacity: int, *, urgent_capacity: int | None = None) -> None:
        """Requests up to `capacity` tasks for a connection, of which at most `urgent_capacity` may be urgent."""
        registration = self._registrations.get(connection_id)
        if registration is None:
            return
        self._notice_free_slot(registration, capacity)
        self._scheduler.set_reserve(connection_id, registration.connection.reserve)
        self._scheduler.request(connection_id, capacity, time.monotonic(), urgent_capacity=urgent_capacity)
        self._dispatch_soon()

    def _notice_free_slot(self, registration: Registration, capacity: int) -> None:
        # A worker fills its slots first, so it has a free one if it wants more than its reserve.
        if capacity > registration.connection.reserve:
            self._last_claims.slot_freed(registration.claimant)

    def set_silent(self, connection_id: str, *, is_silent: bool) -> None:
        registration = self._registrations.get(connection_id)
        if registration is None:
            return
        was_silent = registration.silent_filter is not None
        if is_silent == was_silent:
            return
        self._scheduler.set_silent(connection_id, is_silent=is_silent)
        if is_silent:
            registration.silent_filter = SilentWorkerFilter(self._scheduler.limits.cycle_seconds)
            self._dispatch_soon()
        else:
            registration.silent_filter = None
            # Announcements skip a silent worker, so it may have missed work.
            self.work_found(registration.claimant.queue_ids)

    def hint(self, hint: Hint) -> None:
        if hint.kind is HintKind.WORK_ADDED:
            self._scheduler.announce_work(queue_id=hint.queue_id, handler_ref=hint.handler_ref or None)
        elif hint.kind is HintKind.CAME_DUE:  # This hint does not say in which queues.
            self._scheduler.announce_work(application_id=hint.application_id, is_certain=False)
        elif hint.kind is HintKind.PERMIT_FREED:
            self._last_claims.permit_freed(hint)
        elif hint.kind is HintKind.LIMITS_CHANGED:
            # This is rare and any limit may have been raised, so every affected waitlist claims again.
            self._scheduler.announce_work(queue_id=hint.queue_id or None, namespace_id=hint.namespace_id)
        else:
            return
        self._dispatch_soon()

    def work_found(self, queue_ids: Iterable[str]) -> None:
        for queue_id in queue_ids:
            self._scheduler.announce_work(queue_id=queue_id)
        self._dispatch_soon()

    async def scan_unpolled_queues(self) -> None:
        """Looks for work in the queues whose workers are paced, and so cannot claim speculatively.

        If another server makes a task due or releases it, no hint reaches this one.
        """
        queue_ids = self._scheduler.unpolled_queues()
        if queue_ids:
            self.work_found(await self._pool.run(lambda: self._queues_with_work(queue_ids)))

    @property
    def awaits_work(self) -> bool:
        """Whether a worker has run out of tasks, so that even a busy event tail should be read at each notification.

        That would be wasted while other servers win the races for the new tasks.
        """
        return self.races.is_winning and not self._last_claims.exhausted_queues.isdisjoint(
            self._scheduler.suspended_queues()
        )

    def backlogged_queues(self) -> set[str]:
        """Returns the queues that need no hint, because the next free slot causes a claim anyway."""
        return self._last_claims.backlogged_queues - self._scheduler.suspended_queues()

    def interest(self, *, skipped_queues: set[str]) -> Interest:
        """Returns the events that could let a worker claim, apart from those of the `skipped_queues`."""
        claimants = [registration.claimant for registration in self._registrations.values()]
        waiting = [claimant for claimant in claimants if not skipped_queues.issuperset(claimant.queue_ids)]
        queue_ids = {queue_id for claimant in waiting for queue_id in claimant.queue_ids} - skipped_queues
        application_ids = {claimant.application_id for claimant in waiting}
        return Interest(
            waiting_queues=queue_ids,
            # A resource key that one queue frees can unblock a task in any queue of its namespace.
            waiting_namespaces={claimant.namespace_id for claimant in waiting if claimant.resource_keys},
            limited_queues=self._last_claims.limited_queues & queue_ids,
            limited_applications=self._last_claims.limited_applications & application_ids,
        )

    def _dispatch_soon(self) -> None:
        if not self._is_dispatch_scheduled:
            self._is_dispatch_scheduled = True
            asyncio.get_running_loop().call_soon(self._dispatch)

    def _dispatch(self) -> None:
        self._is_dispatch_scheduled = False
        now = time.monotonic()
        wake_up_at = self._scheduler.next_wake_up(now)
        is_claim_due = wake_up_at is not None and wake_up_at <= now
        # Counting the running attempts is costly, because it walks over all connections.
        running_attempts = self._running_attempts() if is_claim_due else {}
        for turn in self._scheduler.take_turns(now, running_attempts):
            self._begin(turn, self._run_in_pool)
        self._schedule_wake_up(now)

    def _schedule_wake_up(self, now: float) -> None:
        if self._wake_up is not None:
            self._wake_up.cancel()
            self._wake_up = None
        wake_up_at = self._scheduler.next_wake_up(now)
        if wake_up_at is not None:
            self._wake_up = asyncio.get_running_loop().call_later(max(0.0, wake_up_at - now), self._dispatch)

    async def _run_in_pool(self, request: ClaimRequest) -> ClaimOutcome:
        return await self._pool.run(lambda: self._claim(request), key=request.claimant.application_id)

    def combined_claim(
        self, ended: Mapping[str, int], successor_queues: Iterable[str] = (), new_work: Collection[tuple[str, int]] = ()
    ) -> LentClaim | None:
        """Lends the next claim to a transaction that finishes attempts or accepts tasks, if the claim is for one of the
        attempts' connections or for a worker that awaits such a task.

        `ended` counts those attempts by connection, and `new_work` has the queues and handlers of the tasks. The caller
        runs the returned request in its transaction, answers the workers, and then passes the outcome to the returned
        future. That transaction may make a sequence's next task ready in one of `successor_queues`.
        """
        for queue_id in successor_queues:
            self._scheduler.announce_work(queue_id=queue_id)
        for connection_id in ended.keys() & self._registrations.keys():
            registration = self._registrations[connection_id]
            registration.spreading.attempts_ended(ended[connection_id], time.monotonic())
            # The workers' shares change, so tasks that a claim has left to peers may now be taken.
            self._last_claims.shares_changed(registration.claimant)
        new_queues = {queue_id for queue_id, _ in new_work}
        for connection_id, count in ended.items():
            turn = self._take_turn_of(connection_id, count, new_queues)
            if turn is not None:
                return self._lend(turn, ended=count)
        for queue_id, handler_ref in new_work:
            turn = self._scheduler.take_turn_for_new_task(queue_id, handler_ref, time.monotonic())
            if turn is not None:
                return self._lend(turn)
        return None

    def _take_turn_of(self, connection_id: str, ended: int, new_work: set[str]) -> ClaimTurn | None:
        """Returns the connection's turn for the capacity that `ended` attempts will free, if it may claim now.

        `new_work` has the queues to which the same transaction adds tasks.
        """
        registration = self._registrations.get(connection_id)
        if registration is None:
            return None
        capacity = registration.connection.capacity_after(ended)
        if not capacity:
            return None
        # A finish may free a permit, but its hint comes only after the commit, which is too late for this claim.
        limited_queues = self._last_claims.limited_queues
        for queue_id in (limited_queues | new_work).intersection(registration.claimant.queue_ids):
            self._scheduler.announce_work(queue_id=queue_id)
        self._notice_free_slot(registration, capacity)
        turn = self._scheduler.take_turn_of(connection_id, capacity, time.monotonic(), self._running_attempts())
        if turn is not None:  # This claim uses the permit, so the hint need not cause another.
            limited_queues.difference_update(turn.queue_ids)
        return turn

    def has_run_out(self, queue_id: str) -> bool:
        """Whether the queue is exhausted. Any thread may ask."""
        return queue_id in self._last_claims.exhausted_queues

    def is_saturated(self, namespace_id: str) -> bool:
        """Whether the namespace's workers have no free slot, and a backlog to refill them from. Any thread may ask."""
        own = [each for each in list(self._registrations.values()) if each.claimant.namespace_id == namespace_id]
        backlogged = self._last_claims.backlogged_queues
        return bool(own) and all(
            each.connection.is_full and any(queue_id in backlogged for queue_id in each.claimant.queue_ids)
            for each in own
        )

    def _lend(self, turn: ClaimTurn, *, ended: int = 0) -> LentClaim:
        """Begins a claim that counts as running until the caller sets the returned future."""
        outcome: asyncio.Future[ClaimOutcome | None] = asyncio.get_running_loop().create_future()
        request = self._begin(turn, run=lambda request: outcome, ended=ended)
        return request, outcome

    def _begin(
        self, turn: ClaimTurn, run: Callable[[ClaimRequest], Awaitable[ClaimOutcome | None]], *, ended: int = 0
    ) -> ClaimRequest:
        registration = self._registrations[str(turn.connection_id)]
        allocate = self._allocation_for(registration.claimant)
        request = registration.claim_request(turn, allocate, time.monotonic(), ended=ended)
        claim = _undoing_stray_starts(run(request), request, registration.connection)
        self._running_claims.spawn(self._await_claim(turn, allocate, registration.connection, claim), "claim")
        self._throttle(registration.claimant.application_id)
        return request

    def _allocation_for(self, claimant: Claimant) -> Allocate:
        """Under STRICT, the queues take turns by weight within a tier."""
        if claimant.policy is Policy.STRICT:
            return Allocation(self._credits, claimant.namespace_id)
        return in_order

    def _throttle(self, application_id: str) -> None:
        """Makes the application's next claim wait until the throttle admits it, which is usually at once.

        The wait comes between claims, because a claim that waited after its turn began would use up one of the server's
        running claims.
        """
        self._scheduler.set_throttled(application_id, is_throttled=True)
        self._admit(application_id, partial(self._end_throttling, application_id))

    def _end_throttling(self, application_id: str) -> None:
        self._scheduler.set_throttled(application_id, is_throttled=False)
        self._dispatch_soon()

    async def _await_claim(
        self, turn: ClaimTurn, allocate: Allocate, connection: WorkerConnection, claim: Awaitable[ClaimOutcome | None]
    ) -> None:
        """Awaits a claim, and reports its end even if it raises. Otherwise it would count as running forever."""
        outcome: ClaimOutcome | None = None
        began_ns = time.time_ns()
        try:
            outcome = await claim
        finally:
            if outcome is None:  # It failed or did not run. Any reservations that it made will expire.
                self._last_claims.record_failure(turn)
                self._scheduler.claim_failed(turn, time.monotonic())
            else:
                self._claim_committed(turn, connection, outcome, began_ns)
                if isinstance(allocate, Allocation):
                    allocate.keep()  # This updates `_credits`.
            self._dispatch_soon()

    def _claim_committed(
        self, turn: ClaimTurn, connection: WorkerConnection, outcome: ClaimOutcome, began_ns: int
    ) -> None:
        self._report_to_scheduler(turn, outcome)
        self.races.note(connection.connection_id, outcome, expected_work=not turn.is_speculative)
        self._last_claims.record(turn, outcome)
        self._set_timers_to_claim_again(turn, outcome, prefetches=connection.reserve > 0)
        offers = outcome.offers
        if offers:
            tracing.claimed(offers, began_ns=began_ns, ended_ns=time.time_ns(), session_id=turn.claimant.session_id)
            connection.deliver(offers)  # A connection that has closed releases them.

    def _report_to_scheduler(self, turn: ClaimTurn, outcome: ClaimOutcome) -> None:
        # A claim that stopped early must not suspend its waitlist.
        if outcome.may_have_more:
            for queue_id in turn.queue_ids:
                self._scheduler.announce_work(queue_id=queue_id, is_certain=False)
        claimed = len(outcome.offers)
        self._scheduler.claim_committed(
            turn,
            claimed,
            time.monotonic(),
            exhausted=0 < claimed < turn.limit,  # The scheduler recognizes an empty claim itself.
            needs_free_slot=outcome.needs_free_slot,
            left_to_others=outcome.left_to_others,
        )

    def _set_timers_to_claim_again(self, turn: ClaimTurn, outcome: ClaimOutcome, *, prefetches: bool) -> None:
        """Arranges another claim for tasks that the worker may take after some time, which no hint would announce."""
        # A worker that prefetches leaves tasks only when its slots are full, so its next finish causes a claim.
        if outcome.left_to_others and not prefetches:
            self._claim_again_after(self._patience_seconds + _TIMER_SLACK_SECONDS, turn)
        if outcome.retry_at is not None:
            seconds = (outcome.retry_at - self._database_now_us()) / US_PER_SECOND
            if seconds < self._scheduler.limits.cycle_seconds:  # Otherwise the next cycle claims first.
                self._claim_again_after(max(0.0, seconds), turn)

    def _claim_again_after(self, seconds: float, turn: ClaimTurn) -> None:
        # The queues of a turn share one waitlist, so work in the first resumes them all.
        asyncio.get_running_loop().call_later(seconds, self.work_found, turn.queue_ids[:1])

    def measure(self) -> None:
        occupancy = self._scheduler.occupancy
        telemetry.CLAIM_REQUESTS.labels(standing="waiting").set(occupancy.waiting)
        telemetry.CLAIM_REQUESTS.labels(standing="running").set(occupancy.running)
        telemetry.CLAIM_REQUESTS.labels(standing="unqueued").set(occupancy.unqueued)
        telemetry.OCCUPANCY.set(occupancy.running / self._scheduler.limits.claims_at_once)
        telemetry.EMPTY_ANSWERS.set(occupancy.empty_answers)  # the suspended waitlists

    def shut_down(self) -> None:
        self._scheduler.shut_down()
        if self._wake_up is not None:
            self._wake_up.cancel()

    @property
    def claims_running(self) -> int:
        return len(self._running_claims.tasks)


async def _undoing_stray_starts(
    claim: Awaitable[ClaimOutcome | None], request: ClaimRequest, connection: WorkerConnection
) -> ClaimOutcome | None:
    """Awaits a claim. If it failed, its unsafe starts may still have committed. The connection releases those without
    an offer, or they would become UNKNOWN.
    """
    outcome = None
    try:
        outcome = await claim
        return outcome
    finally:
        if request.unsafe_starts is not None:
            offered = set() if outcome is None else {offer.task.attempt_id for offer in outcome.offers}
            connection.undo_starts([task for task in request.unsafe_starts.tasks if task.attempt_id not in offered])
