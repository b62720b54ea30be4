"""Requests tasks for one session, offers them to its worker, and revokes the offers that cannot start.

The `Dispatcher` runs the claims that the scheduler allows, and passes their tasks to `deliver`. Their offers wait in an
`OfferQueue` until the worker can take them. A claim either starts a task at once, or makes a *reservation*, which the
worker must then `start`. The worker's *reserve* is unrelated: it is the room for prefetched tasks beyond its slots.

An unsafe start is made for a free slot if the worker answers during the claim, and otherwise only in a backlog of
short tasks. If the worker dies before the offer is sent, the task cannot have run, and is queued again instead of
becoming UNKNOWN.
"""

import asyncio
import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import NamedTuple

from django.conf import settings

from tasks_app.domain.core.claims.claims import Offer
from tasks_app.domain.core.claims.values import UnsafeStarts
from tasks_app.domain.core.records.rows import TaskRow
from tasks_app.instants import US_PER_MS, US_PER_SECOND
from tasks_app.limits import INBOUND_FRAMES_IN_FLIGHT_MAX
from tasks_app.rules.attempt_items import FinishItem, Starter
from tasks_app.states import Policy, TaskState
from workers_app import telemetry
from workers_app.background import Background
from workers_app.claiming.dispatcher import Dispatcher
from workers_app.connections import handshake
from workers_app.connections.attempt_messages import AttemptMessages
from workers_app.connections.owned_attempts import OwnedAttempt, Stage
from workers_app.protocol import server_messages
from workers_app.protocol.client_messages import Hello
from workers_app.protocol.server_messages import RevokeReason
from workers_app.sessions import OpenedSession

# How long a silent worker gets only the tasks that others leave. By default, a frozen worker is disconnected sooner,
# so one that is still connected after this time may just be waiting for an offer.
SILENCE_US_MAX = 60 * US_PER_SECOND
# A worker *stalls* if it finishes nothing for a twentieth of the time of a reservation. It may be stuck or dead, so it
# gets no unsafe starts, and its withheld tasks are released.
STALLS_PER_RESERVATION = 20
RECENT_FINISH_SECONDS = 0.05  # An older finish has waited, and its worker may have been lost since.
DELAYED_FINISHES_MAX = INBOUND_FRAMES_IN_FLIGHT_MAX // 4  # A worker can have only so many messages unanswered.


class Offers:
    """Keeps one worker supplied with tasks.

    `wait_for_reader` waits until the worker has read most of what was sent. `on_released` is called after tasks were
    released, so that the session requests others or completes its drain.
    """

    def __init__(
        self,
        hello: Hello,
        opened: OpenedSession,
        *,
        attempts: AttemptMessages,
        dispatcher: Dispatcher,
        send: Callable[[str], Awaitable[None]],
        wait_for_reader: Callable[[], Awaitable[None]],
        on_released: Callable[[], None],
    ) -> None:
        self.connection_id = attempts.connection_id
        self.claimant = handshake.claimant(attempts.principal, hello, opened)
        self.capacity = Capacity(total=hello.capacity, normal_reserved_slots=hello.normal_reserved_slots)
        self._lease_lost_at: int | None = None  # when the worker became silent; None if it is not
        self._attempts = attempts
        self._owned = attempts.owned
        self._dispatcher = dispatcher
        self._send = send
        self._wait_for_reader = wait_for_reader
        self._on_released = on_released
        self._capabilities = opened.capabilities
        self._is_strict = self.claimant.policy is Policy.STRICT
        self._starts_on_offer = hello.start_on_offer
        self._accepts_withheld = hello.start_unsafe
        self._answers_probes = hello.probes
        self._heard_at = 0.0
        self._is_stopped = False
        self._stalls_at = 0  # when the worker stalls, unless it finishes another task
        self._unsent = OfferQueue(send=self._send_offer, must_wait=self._must_wait, on_stopped=self.request_tasks)
        self._background = Background()

    async def start(self) -> None:
        if not self._is_stopped:
            self._dispatcher.register(self, self.claimant)
            await self.revoke_excess()
            self.request_tasks()

    def stop(self) -> None:
        """Stops the offers for good. `deliver` releases the tasks of a claim that is still running."""
        self._is_stopped = True
        self._dispatcher.unregister(self.connection_id)
        self._unsent.clear()

    def resize(self, total: int, reserve: int) -> None:
        self.capacity = self.capacity._replace(total=total, reserve=reserve)
        self.request_tasks()

    def request_tasks(self) -> None:
        # A worker that is reading slowly gets no more.
        task_count = 0 if self._unsent.has_ready_offer else self._claimable.worth_claiming(len(self._owned))
        self._dispatcher.want(self.connection_id, task_count, urgent_capacity=self.free_urgent_slots)

    def capacity_after(self, ended: int) -> int:
        """The number of tasks to claim in the transaction that finishes `ended` attempts. With 0, the worker gets its
        tasks from separate claims. Only those have a current `free_urgent_slots`, which `normal_reserved_slots` limits.
        """
        if self._unsent.is_backed_up or self.capacity.normal_reserved_slots:
            return 0
        return self._claimable.worth_claiming(len(self._owned) - ended)

    @property
    def _claimable(self) -> Capacity:
        """The worker's `capacity`, with a reserve of at most one task per slot if most tasks suit an unsafe start.

        `unsafe_starts_after` allows each slot one running and one withheld task. Any further task would get only a
        reservation, and its slot would have to wait for the commit of its `start`.
        """
        if 2 * self._owned.suiting_unsafe_starts > len(self._owned):
            return self.capacity.with_reserve_of_at_most(self.slots)
        return self.capacity

    @property
    def slots(self) -> int:
        return self.capacity.slots

    @property
    def is_full(self) -> bool:
        return len(self._owned) >= self.slots

    @property
    def reserve(self) -> int:
        return self._claimable.reserve

    @property
    def slow_keys(self) -> frozenset[tuple[str, str | None]]:
        # Under STRICT, skipping a slow key's tasks could pass over an urgent one.
        if not self.reserve or self._is_strict:
            return frozenset()
        return self._attempts.slow_keys.current(self._attempts.clock.now_us())

    @property
    def free_urgent_slots(self) -> int | None:
        return self.capacity.free_for_urgent(self._owned.urgent)

    @property
    def starter_for_claims(self) -> Starter | None:
        """The worker, if a claim may start attempts for it. A silent one is excluded, because it may be down, and each
        offer would then use up an attempt.
        """
        # Under STRICT, a task that may wait for a slot must be able to yield, which a started task cannot.
        may_have_to_yield = self._is_strict and bool(self.reserve or self.capacity.normal_reserved_slots)
        may_start = self._starts_on_offer and not self.is_worker_silent and not may_have_to_yield
        return self._attempts.starter if may_start else None

    # -- Unsafe starts

    def unsafe_starts_after(self, ended: int, *, may_probe: bool) -> UnsafeStarts | None:
        """The unsafe starts that a claim may make after `ended` attempts have finished, or None for none."""
        # A worker keeps a reserve only while its tasks are short.
        is_in_backlog = self._accepts_withheld and self.reserve and self._attempts.clock.now_us() < self._stalls_at
        # If the server and the worker both die, all of these become UNKNOWN, so each slot gets at most two.
        limit = 2 * self.slots - (len(self._owned) - ended) if is_in_backlog else None
        if not self._answers_probes or self.starter_for_claims is None:
            return None if limit is None else UnsafeStarts(limit)
        # A recent finish in the claim's transaction shows as much as a `start` would.
        since = time.monotonic() - (RECENT_FINISH_SECONDS if ended else 0)
        if may_probe and not is_in_backlog and self._heard_at <= since:
            self._background.spawn(self._send(server_messages.probe()))
        return UnsafeStarts(limit, is_alive=lambda: self._heard_at > since)

    def slots_freed(self, finishes: Sequence[FinishItem]) -> None:
        """Sends withheld offers at once, without waiting for the commit of these finishes."""
        stall_us = settings.ORBIT.reservation_ms * US_PER_MS // STALLS_PER_RESERVATION
        self._stalls_at = self._attempts.clock.now_us() + stall_us
        for item in finishes:
            attempt = self._owned.find(item.ref)
            if attempt is not None and attempt.is_running and attempt.is_delivered:
                attempt.stage = Stage.REPORTED
            if item.snooze is not None and item.snooze.hold is not None:
                self.withdraw_withheld()  # The new hold may cover these tasks.
        self._unsent.start_sending()

    def may_delay_finishes(self) -> bool:
        """Whether the slots have enough started tasks to go on with, so that finishes can wait for each other."""
        owned = self._owned
        reported, half = owned.reported, self.slots // 2
        started_ahead = owned.running - reported - self.slots
        # The worker starts a reservation only after its earlier finishes have been answered.
        has_reservation = owned.running < len(owned)
        return started_ahead > half and reported < min(half, DELAYED_FINISHES_MAX) and not has_reservation

    def _must_wait(self, offer: Offer) -> bool:
        """Whether the offer must stay unsent for now, as a withheld one must until a slot is free."""
        if not self._owned.suiting_unsafe_starts:  # This is only a shortcut, as the count includes every unsafe start.
            return False
        # No offer may overtake a withdrawn unsafe start until that is released (see `OfferQueue`).
        if any(attempt.stage is Stage.WITHDRAWN and attempt.is_unsafe_start for attempt in self._owned):
            return True
        attempt = self._owned.get(offer.task.attempt_id or "")
        return attempt is not None and attempt.is_withheld and self._owned.in_slots >= self.slots

    def withdraw_withheld(self, queue_id: str = "") -> None:
        self.withdraw(
            [attempt for attempt in self._owned if attempt.is_withheld and queue_id in ("", attempt.queue_id)]
        )

    def undo_starts(self, tasks: Sequence[TaskRow]) -> None:
        """Releases the unsafe starts that a claim made but did not offer, as when its COMMIT got no reply.

        They are owned until then, so that `_must_wait` keeps later offers from overtaking them.
        """
        attempts = [OwnedAttempt.of(task, is_delivered=False) for task in tasks if task.state is TaskState.RUNNING]
        for attempt in attempts:
            attempt.suits_unsafe_start = True
            self._owned.add(attempt)
        self.withdraw(attempts)

    # -- Silence

    @property
    def is_worker_silent(self) -> bool:
        return self._lease_lost_at is not None

    def lease_lost(self, now_us: int) -> None:
        self._lease_lost_at = now_us
        self._dispatcher.set_silent(self.connection_id, is_silent=True)

    def worker_answered(self) -> None:
        self._heard_at = time.monotonic()
        if self.is_worker_silent:
            self._lease_lost_at = None
            self._dispatcher.set_silent(self.connection_id, is_silent=False)

    def tick(self, now_us: int) -> None:
        """Releases stale offers, and lifts the restriction on a worker that has been silent for `SILENCE_US_MAX`.

        The dispatcher then gives it any task again. But `is_worker_silent` stays true until the worker sends a message,
        so claims start no attempts for it.
        """
        if self._unsent or self._unsent.is_sending:
            self.withdraw([attempt for attempt in self._owned if _is_stale(attempt, now_us)])
            if now_us >= self._stalls_at and self._owned.in_slots >= self.slots:  # A free slot's task is on its way.
                self.withdraw_withheld()
        if self._lease_lost_at is not None and now_us - self._lease_lost_at >= SILENCE_US_MAX:
            self._dispatcher.set_silent(self.connection_id, is_silent=False)

    def deliver(self, offers: Sequence[Offer]) -> None:
        free_capacity = 0 if self._is_stopped else self.capacity.free(len(self._owned))
        attempts = [OwnedAttempt.of(offer.task, is_delivered=False) for offer in offers]
        for attempt, offer in zip(attempts, offers, strict=True):
            attempt.suits_unsafe_start = offer.suits_unsafe_start
            self._owned.add(attempt)
        if surplus := attempts[free_capacity:]:
            telemetry.OFFERS_UNDELIVERED.inc(len(surplus))
            self.withdraw(surplus)
        self._unsent.extend(offers[:free_capacity])
        self._unsent.start_sending()
        # The sending goes first, so that `request_tasks` sees whether the worker is reading slowly.
        asyncio.get_running_loop().call_soon(self.request_tasks)

    def send_ready(self) -> None:
        self._unsent.start_sending()

    def withdraw(self, attempts: Sequence[OwnedAttempt]) -> None:
        queued = [attempt for attempt in attempts if attempt.stage is Stage.QUEUED]
        for attempt in queued:
            attempt.stage = Stage.WITHDRAWN
        if queued:
            self._background.spawn(self._release_withdrawn(queued))

    async def _release_withdrawn(self, attempts: Sequence[OwnedAttempt]) -> None:
        await self._attempts.release_unstarted(attempts)
        self._on_released()

    async def _send_offer(self, offer: Offer) -> None:
        await self._wait_for_reader()
        attempt = self._owned.get(offer.task.attempt_id or "")
        if attempt is None or attempt.stage is not Stage.QUEUED or self._is_stopped:
            return  # It was revoked, withdrawn or expired while it was queued, or a drain or a disconnect releases it.
        attempt.stage = Stage.OFFERED
        telemetry.OFFERS.inc()
        if attempt.is_running:
            telemetry.attempt_started(self.claimant.session_id, attempt.attempt_id, attempt.task_id)
        capability, principal = self._capabilities[offer.task.handler_ref], self._attempts.principal
        await self._send(server_messages.offer(offer, capability, principal.policy, principal.queue_scope))

    def reservations_that_could_yield(self) -> list[OwnedAttempt]:
        """Returns the unstarted attempts of a full STRICT session. With free capacity, an urgent task replaces none."""
        if not self._is_strict or self._is_stopped or self.capacity.free(len(self._owned)):
            return []
        return self._owned.unstarted_newest_first()

    async def revoke_excess(self) -> None:
        excess = self.capacity.excess(len(self._owned))
        await self.revoke(self._owned.unstarted_newest_first()[:excess], RevokeReason.CAPACITY)

    async def revoke_paused(self, queue_ids: frozenset[str]) -> None:
        unstarted = [attempt for attempt in self._owned.unstarted_newest_first() if attempt.queue_id in queue_ids]
        if unstarted:
            await self.revoke(unstarted, RevokeReason.QUEUE_PAUSED)
            self._on_released()

    async def revoke(self, unstarted: Sequence[OwnedAttempt], reason: RevokeReason) -> None:
        released = set(await self._attempts.release_unstarted(unstarted))
        for attempt in unstarted:
            if attempt.attempt_id in released and attempt.is_delivered:
                await self.send_revoke(attempt.attempt_id, reason)

    async def send_revoke(self, attempt_id: str, reason: RevokeReason) -> None:
        telemetry.REVOKES.labels(reason=reason.value).inc()
        await self._send(server_messages.revoke(attempt_id=attempt_id, reason=reason))


def _is_stale(attempt: OwnedAttempt, now_us: int) -> bool:
    """Whether an unsent offer might reach the worker too late to be started or renewed.

    That is so once a sixth of its lease has passed, or half of its reservation.
    """
    if attempt.is_delivered:
        return False
    if attempt.is_running:
        needed_us = settings.ORBIT.lease_ms * US_PER_MS * 5 // 6
    else:
        needed_us = settings.ORBIT.reservation_ms * US_PER_MS // 2
    return attempt.lease_until - now_us < needed_us


class OfferQueue:
    """The unsent offers. `on_stopped` is called whenever sending stops, even after an error.

    An offer that `must_wait` keeps back all those behind it, because offers must arrive in order. If this server dies,
    the resuming worker infers from the greatest ID that it has received which offers it never got.
    """

    def __init__(
        self,
        *,
        send: Callable[[Offer], Awaitable[None]],
        must_wait: Callable[[Offer], bool],
        on_stopped: Callable[[], None],
    ) -> None:
        self._send = send
        self._must_wait = must_wait
        self._on_stopped = on_stopped
        self._offers: deque[Offer] = deque()
        self._is_sending = False
        # The offer being sent. Other code sees it only while the socket is blocked, that is, the worker is not reading.
        self._current: Offer | None = None
        self._background = Background()

    def __len__(self) -> int:
        return len(self._offers)

    @property
    def is_sending(self) -> bool:
        return self._is_sending

    @property
    def has_ready_offer(self) -> bool:
        return bool(self._offers) and not self._must_wait(self._offers[0])

    @property
    def is_backed_up(self) -> bool:
        """Whether offers wait because the worker is not reading."""
        return self._current is not None and bool(self._offers)

    def extend(self, offers: Iterable[Offer]) -> None:
        self._offers.extend(offers)

    def clear(self) -> None:
        self._offers.clear()

    def start_sending(self) -> bool:
        if self._is_sending or not self.has_ready_offer:
            return False
        self._is_sending = True
        self._background.spawn(self._send_all())
        return True

    async def _send_all(self) -> None:
        try:
            while self.has_ready_offer:
                self._current = self._offers.popleft()
                await self._send(self._current)
        finally:
            self._is_sending, self._current = False, None
            self._on_stopped()


class Capacity(NamedTuple):
    total: int = 0
    reserve: int = 0
    normal_reserved_slots: int = 0

    @property
    def slots(self) -> int:
        return self.total - self.reserve

    def with_reserve_of_at_most(self, reserve_max: int) -> Capacity:
        reserve = min(self.reserve, reserve_max)
        return self._replace(total=self.slots + reserve, reserve=reserve)

    def free(self, owned: int) -> int:
        return max(0, self.total - owned)

    def excess(self, owned: int) -> int:
        return max(0, owned - self.total)

    def free_for_urgent(self, owned_urgent: int) -> int | None:
        """Returns how many more urgent tasks fit, or None if they have no limit of their own."""
        if not self.normal_reserved_slots:
            return None
        return max(0, self.total - self.normal_reserved_slots - owned_urgent)

    def worth_claiming(self, owned: int) -> int:
        """Returns how many tasks to request. To save claims, it is 0 until at least half of the reserve is empty."""
        free = self.total - owned
        return free if free > 0 and 2 * free >= self.reserve else 0
