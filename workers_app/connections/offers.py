"""Requests tasks for one session, offers them to its worker, and revokes the offers that cannot start."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence

from django.conf import settings

from tasks_app.domain.tasks.claims.claims import Offer
from tasks_app.instants import US_PER_MS, US_PER_SECOND
from tasks_app.rules.attempt_items import Starter
from tasks_app.states import Policy
from workers_app import telemetry
from workers_app.background import Background
from workers_app.claiming.dispatcher import Dispatcher
from workers_app.connections import handshake
from workers_app.connections.attempt_messages import AttemptMessages
from workers_app.connections.capacity import Capacity
from workers_app.connections.offer_queue import OfferQueue
from workers_app.connections.owned_attempts import OwnedAttempt
from workers_app.protocol import server_messages
from workers_app.protocol.client_messages import Hello
from workers_app.protocol.server_messages import RevokeReason
from workers_app.sessions import OpenedSession

# How long a silent worker gets only the tasks that others leave. By default, a frozen worker is disconnected sooner.
# One that still answers pings may just be waiting for an offer.
SILENCE_US_MAX = 60 * US_PER_SECOND


class Offers:
    """Keeps one worker supplied with tasks. It implements `WorkerConnection` (`claiming/registrations.py`).

    `on_released` is called after tasks were released because they could not be offered. The session then requests
    other tasks, or completes a drain.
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
        self._lease_lost_at: int | None = None  # When the worker became silent; None while it is not silent.
        self._attempts = attempts
        self._owned = attempts.owned
        self._dispatcher = dispatcher
        self._send = send
        self._wait_for_reader = wait_for_reader
        self._on_released = on_released
        self._capabilities = opened.capabilities  # (name, version) by handler id
        self._is_strict = self.claimant.policy is Policy.STRICT
        self._starts_on_offer = hello.start_on_offer
        self._is_stopped = False
        self._unsent = OfferQueue(send=self._send_offer, on_stopped=self.request_tasks)
        self._background = Background()

    async def start(self) -> None:
        if not self._is_stopped:
            self._dispatcher.register(self, self.claimant)
            await self.revoke_excess()
            self.request_tasks()

    def stop(self) -> None:
        """Stops the offers for good. The tasks of a claim that is still running are released by `deliver`."""
        self._is_stopped = True
        self._dispatcher.unregister(self.connection_id)
        self._unsent.clear()

    # -- Requests

    def resize(self, total: int, reserve: int) -> None:
        self.capacity = self.capacity._replace(total=total, reserve=reserve)
        self.request_tasks()

    def request_tasks(self) -> None:
        """Tells the dispatcher how many tasks the worker can take. Call it whenever that number may have changed."""
        # While earlier offers are still waiting to be sent, the worker is reading slowly, and gets no more.
        task_count = 0 if self._unsent else self.capacity.worth_claiming(len(self._owned))
        self._dispatcher.want(self.connection_id, task_count, urgent_capacity=self.free_urgent_slots)

    def capacity_after(self, ended: int) -> int:
        """The number of tasks to claim in the transaction that finishes `ended` attempts.

        It is 0 while the worker reads its offers too slowly, and if it keeps slots for normal priorities. Such a worker
        gets its tasks from separate claims.
        """
        if self._unsent.is_backed_up or self.capacity.normal_reserved_slots:
            return 0
        return self.capacity.worth_claiming(len(self._owned) - ended)

    @property
    def slots(self) -> int:
        return self.capacity.slots

    @property
    def reserve(self) -> int:
        return self.capacity.reserve

    @property
    def slow_keys(self) -> frozenset[tuple[str, str | None]]:
        # In a STRICT namespace no key counts as slow, because skipping its tasks could pass over an urgent one.
        if not self.reserve or self._is_strict:
            return frozenset()
        return self._attempts.slow_keys.current(self._attempts.clock.now_us())

    @property
    def free_urgent_slots(self) -> int | None:
        return self.capacity.free_for_urgent(self._owned.urgent)

    @property
    def starter_for_claims(self) -> Starter | None:
        """The worker, if a claim may start attempts for it instead of reserving them.

        A claim may not do so for a silent worker, whose machine may be down: each offer would use up an attempt.
        """
        # In a STRICT namespace, a task that may have to wait for a slot must be able to yield to a more urgent one.
        may_have_to_yield = self._is_strict and bool(self.reserve or self.capacity.normal_reserved_slots)
        may_start = self._starts_on_offer and not self.is_worker_silent and not may_have_to_yield
        return self._attempts.starter if may_start else None

    # -- Silence

    @property
    def is_worker_silent(self) -> bool:
        return self._lease_lost_at is not None

    def lease_lost(self, now_us: int) -> None:
        self._lease_lost_at = now_us
        self._dispatcher.set_silent(self.connection_id, is_silent=True)

    def worker_answered(self) -> None:
        if self.is_worker_silent:
            self._lease_lost_at = None
            self._dispatcher.set_silent(self.connection_id, is_silent=False)

    def tick(self, now_us: int) -> None:
        """Releases the offers that have waited too long to be sent, and ends the restriction of a long-silent worker.

        Heartbeats are optional, so a silent worker may just be idle. It still counts as silent until it sends a
        message, so claims only reserve tasks for it.
        """
        if self._unsent.is_sending:
            stale = [attempt for attempt in self._owned if _is_stale(attempt, now_us)]
            if stale:
                self._background.spawn(self._release_unsent(stale))
        if self._lease_lost_at is not None and now_us - self._lease_lost_at >= SILENCE_US_MAX:
            self._dispatcher.set_silent(self.connection_id, is_silent=False)

    # -- Offers

    def deliver(self, offers: Sequence[Offer]) -> None:
        free_capacity = 0 if self._is_stopped else self.capacity.free(len(self._owned))
        attempts = [OwnedAttempt.of(offer.task, is_delivered=False) for offer in offers]
        for attempt in attempts:
            self._owned.add(attempt)
        if surplus := attempts[free_capacity:]:
            telemetry.OFFERS_UNDELIVERED.inc(len(surplus))
            self._background.spawn(self._release_unsent(surplus))
        self._unsent.extend(offers[:free_capacity])
        if self._unsent.start_sending():
            # `call_soon` lets the sending go first. If offers are still queued then, the worker is reading slowly,
            # and `request_tasks` asks for none.
            asyncio.get_running_loop().call_soon(self.request_tasks)

    async def _release_unsent(self, attempts: Sequence[OwnedAttempt]) -> None:
        """Releases those of the attempts whose offer has not been sent.

        An offer may still go out while the release commits. `revoke` then tells the worker.
        """
        await self.revoke([attempt for attempt in attempts if not attempt.is_delivered], RevokeReason.CAPACITY)
        self._on_released()

    async def _send_offer(self, offer: Offer) -> None:
        await self._wait_for_reader()
        attempt = self._owned.get(offer.task.attempt_id or "")
        if attempt is None or self._is_stopped:
            return  # It was revoked or expired while it was queued, or a drain or a disconnect releases it.
        # If a `cancel` has overtaken this offer, release the task instead. The worker ignored that `cancel`, because it
        # did not know the attempt yet, so it would run the task.
        if attempt.cancels_sent:
            self._background.spawn(self._release_unsent([attempt]))
            return
        attempt.is_delivered = True
        telemetry.OFFERS.inc()
        if attempt.is_running:
            telemetry.attempt_started(self.claimant.session_id, attempt.attempt_id, attempt.task_id)
        capability, principal = self._capabilities[offer.task.handler_ref], self._attempts.principal
        await self._send(server_messages.offer(offer, capability, principal.policy, principal.queue_scope))

    # -- Revoking

    def reservations_that_could_yield(self) -> list[OwnedAttempt]:
        """Returns the reservations that an urgent task could replace: the unstarted ones of a full STRICT session.

        If the worker has free capacity, there are none, because an urgent task can be claimed without replacing one.
        """
        if not self._is_strict or self._is_stopped or self.capacity.free(len(self._owned)):
            return []
        return self._owned.unstarted_newest_first()

    async def revoke_excess(self) -> None:
        excess = self.capacity.excess(len(self._owned))
        await self.revoke(self._owned.unstarted_newest_first()[:excess], RevokeReason.CAPACITY)

    async def revoke_paused(self, queue_ids: frozenset[str]) -> None:
        """Revokes the reservations in paused queues, because they cannot start."""
        unstarted = [attempt for attempt in self._owned.unstarted_newest_first() if attempt.queue_id in queue_ids]
        if unstarted:
            await self.revoke(unstarted, RevokeReason.QUEUE_PAUSED)
            self.request_tasks()

    async def revoke(self, unstarted: Sequence[OwnedAttempt], reason: RevokeReason) -> None:
        released = set(await self._attempts.release_unstarted(unstarted))
        for attempt in unstarted:
            if attempt.attempt_id in released and attempt.is_delivered:
                await self.send_revoke(attempt.attempt_id, reason)

    async def send_revoke(self, attempt_id: str, reason: RevokeReason) -> None:
        telemetry.REVOKES.labels(reason=reason.value).inc()
        await self._send(server_messages.revoke(attempt_id=attempt_id, reason=reason))


def _is_stale(attempt: OwnedAttempt, now_us: int) -> bool:
    """Whether the offer is still unsent, and might reach the worker too late to be started or renewed."""
    if attempt.is_delivered:
        return False
    if attempt.is_running:
        needed_us = settings.ORBIT.lease_ms * US_PER_MS * 5 // 6
    else:
        needed_us = settings.ORBIT.reservation_ms * US_PER_MS // 2
    return attempt.lease_until - now_us < needed_us
