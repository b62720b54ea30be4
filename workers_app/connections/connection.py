"""Serves one worker's connection, from `hello` to close: messages, offers, notices and drain.

    opened() -> received(hello) -> received(...) and deliver(...) -> end() -> lost()

Reading from the socket never waits for a claim. Each message is answered in its own asyncio task, and offers come from
the dispatcher. `end` starts the close. `lost` reports that the socket has disconnected, with or without `end`, and
releases the unstarted attempts. All code here runs on the event loop.

- `handshake.py` waits for `hello` and builds the `welcome`.
- `capacity.py` calculates how many tasks the worker can take.
- `attempt_messages.py` commits the messages about attempts.
- `states.py` lists the states, and compares the three kinds of drain.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Protocol, TypeVar

from django.conf import settings

from tasks_app.domain.tasks import logs
from tasks_app.domain.tasks.claims import Offer
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.errors import OrbitError
from tasks_app.limits import INBOUND_FRAMES_IN_FLIGHT_MAX
from tasks_app.rules.attempt_items import Claimant, Result, Starter
from tasks_app.runtime.overload import Load
from tasks_app.states import Policy
from workers_app import sessions, telemetry
from workers_app.background import Background, logging_errors
from workers_app.claiming.dispatcher import Dispatcher
from workers_app.connections import handshake
from workers_app.connections.attempt_messages import AttemptMessages
from workers_app.connections.capacity import Capacity
from workers_app.connections.commit_queues import CommitQueues
from workers_app.connections.freed_slots import FreedSlots
from workers_app.connections.held_attempts import HeldAttempt, HeldAttempts
from workers_app.connections.offer_queue import OfferQueue
from workers_app.connections.states import ServerDrain, State, WorkerDrain
from workers_app.database_clock import DatabaseClock
from workers_app.protocol import client_messages, closing, server_messages
from workers_app.protocol.closing import CloseCode, ProtocolError
from workers_app.protocol.server_messages import CancelReason, RevokeReason

T = TypeVar("T")

CLOSE_WAIT_SECONDS = 1.0  # How long a close waits for pending answers.


class Outlet(Protocol):
    """The socket. Both methods wait while the peer is not reading, and are safe to call after the close."""

    async def send(self, text: str) -> None: ...

    async def close(self, code: int, reason: str) -> None: ...


class Node(Protocol):
    """The parts of the node that a connection uses."""

    node_id: str
    commit_queues: CommitQueues
    dispatcher: Dispatcher
    clock: DatabaseClock
    load: Load

    def take_over(self, session_id: str, connection: WorkerConnection) -> None:
        """Gives the session to `connection`, and closes the connection that had it before."""

    def forget(self, connection: WorkerConnection) -> None: ...


class WorkerConnection:
    """One WebSocket connection of a worker. `principal` is the credential that authenticated its HTTP request."""

    _attempts: AttemptMessages  # Set by `hello`.

    def __init__(self, *, connection_id: str, principal: Principal, address: str, outlet: Outlet, node: Node) -> None:
        self.connection_id = connection_id
        self.principal = principal
        self.held = HeldAttempts()
        self._address = address
        self._outlet = outlet
        self._node = node
        self._background = Background()

        self._state = State.OPEN
        self._worker_drain = WorkerDrain.NONE
        self._server_drain = ServerDrain.NONE

        # The session. `hello` sets these.
        self.claimant: Claimant | None = None
        self._capacity = Capacity()
        self._starts_on_offer = False
        self._capabilities: dict[int, client_messages.Capability] = {}

        # Incoming messages.
        self._hello_wait = handshake.HelloWait()
        self._in_flight = asyncio.Semaphore(INBOUND_FRAMES_IN_FLIGHT_MAX)
        self._answering: set[asyncio.Task[None]] = set()
        self._is_silent_since_lost_lease = False

        # Outgoing offers.
        self._slots = FreedSlots(self.held, self._update_claim_request)
        self._offers = OfferQueue(
            send=self._send_offer, may_send=lambda: self._takes_offers, on_stopped=self._slots.request_now
        )

    @property
    def has_started_closing(self) -> bool:
        """Whether the server has decided to close the connection."""
        return self._state in (State.CLOSING, State.CLOSED)

    @property
    def is_disconnected(self) -> bool:
        """Whether the socket has disconnected."""
        return self._state in (State.LOST, State.CLOSED)

    @property
    def is_idle(self) -> bool:
        """Whether no attempt is running and no message is being answered."""
        return not self.held.running and not self._answering

    # -- Socket events

    def opened(self) -> None:
        """Starts the timeout for `hello`."""
        self._hello_wait.start(on_timeout=partial(self.end, CloseCode.SILENT))

    async def received(self, text: str | None) -> None:
        """Handles a frame (None for a binary frame). Waits while too many messages are still unanswered."""
        if self.has_started_closing:
            return
        self._is_silent_since_lost_lease = False
        try:
            if text is None:
                raise ProtocolError("frames must be text")
            message = client_messages.parse_client_message(text)
            if isinstance(message, client_messages.Hello):
                await self._hello(message)
                return
            if self.claimant is None:
                raise ProtocolError("the first message must be hello", seq=message.seq)
        except ProtocolError as error:
            self.end(CloseCode.PROTOCOL, error.message, re=error.seq)
            return
        await self._in_flight.acquire()
        task = asyncio.create_task(self._answer(message))
        self._answering.add(task)
        task.add_done_callback(self._on_answered)

    def _on_answered(self, task: asyncio.Task[None]) -> None:
        self._answering.discard(task)
        self._in_flight.release()

    async def lost(self) -> None:
        """Handles the disconnect. Unstarted attempts are released; running attempts keep their leases."""
        self._state = State.CLOSED if self.has_started_closing else State.LOST
        self._hello_wait.stop()
        self._stop_claiming()
        try:
            if self.claimant is not None:
                session_id, namespace_id = self.claimant.session_id, self.claimant.namespace_id
                unstarted = [attempt.as_held(namespace_id) for attempt in self.held.unstarted_newest_first()]
                telemetry.connection_lost(session_id=session_id, reserved=len(unstarted), running=self.held.running)
                close = self._in_db_thread(
                    lambda: sessions.close_session(session_id, self.connection_id, unstarted=unstarted)
                )
                await logging_errors(close, "closing a session")
        finally:
            self._node.forget(self)

    # -- Hello

    async def _hello(self, hello: client_messages.Hello) -> None:
        self._hello_wait.hello_received()
        hello.check_policy(self.principal.policy)
        try:
            opened = await self._in_db_thread(
                lambda: sessions.open_session(
                    self.principal, hello, node_id=self._node.node_id, connection_id=self.connection_id
                )
            )
        except OrbitError as error:
            self.end(closing.CLOSE_CODES.get(error.code, CloseCode.PROTOCOL), error.message)
            return
        except Exception as error:  # The worker has received nothing yet, so it can simply reconnect.
            telemetry.failed("hello", error)
            self.end(CloseCode.NODE_RESTARTS, "the session could not be opened; reconnect")
            return
        claimant = self.claimant = self._adopt_session(hello, opened)
        await self._outlet.send(handshake.welcome(self.principal, hello, opened, node_id=self._node.node_id))
        for task in opened.held:
            if task.cancel_requested_at is not None:
                self.ask_to_stop(task.attempt_id or "", CancelReason.REQUESTED)
        if self._server_drain is not ServerDrain.NONE:
            await self._outlet.send(server_messages.drain())
        elif not self.has_started_closing:
            self._node.dispatcher.register(self, claimant)
            await self._revoke_excess()
            self._update_claim_request()

    def _adopt_session(self, hello: client_messages.Hello, opened: sessions.OpenedSession) -> Claimant:
        """Takes over the session, with the attempts that it already holds."""
        principal = self.principal
        self._capacity = Capacity(total=hello.capacity, normal_reserved_slots=hello.normal_reserved_slots)
        self._capabilities = opened.capabilities
        # In a STRICT namespace a reservation may have to yield until its worker starts it.
        self._starts_on_offer = hello.start_on_offer and principal.policy is Policy.AGED
        self._attempts = AttemptMessages(
            held=self.held,
            queues=self._node.commit_queues,
            clock=self._node.clock,
            load=self._node.load,
            principal=principal,
            starter=Starter(principal.credential_id, opened.session_id, hello.worker_name, knows_steps=hello.steps),
            connection_id=self.connection_id,
        )
        for task in opened.held:
            self.held.add(HeldAttempt.of(task, is_delivered=True))
        self._node.clock.note(opened.now_us)
        self._node.take_over(opened.session_id, self)
        telemetry.session_opened(
            opened.session_id, hello.worker_name, resumed=opened.resumed, held=len(self.held), address=self._address
        )
        return handshake.claimant(principal, hello, opened)

    # -- Answers

    async def _answer(self, message: client_messages.SequencedMessage) -> None:
        kind = type(message).__name__.lower()
        telemetry.MESSAGES.labels(type=kind).inc()
        try:
            answer = await self._answer_to(message)
        except Exception as error:
            telemetry.failed(kind, error)
            if telemetry.is_busy(error):
                answer = server_messages.error(code="UNAVAILABLE", message="retry the same message", re=message.seq)
            else:
                answer = server_messages.error(code="INTERNAL", message="internal server error", re=message.seq)
        await self._outlet.send(answer)
        if isinstance(message, client_messages.Drain) and self._worker_drain is WorkerDrain.REQUESTED:
            self._worker_drain = WorkerDrain.ANSWERED
        if isinstance(message, client_messages.Finish) and not self._capacity.reserve:
            self._slots.finish_committed()
        else:
            self._slots.request_now()
        self._close_if_drained()

    async def _answer_to(self, message: client_messages.SequencedMessage) -> str:
        seq, attempts = message.seq, self._attempts
        match message:
            case client_messages.Heartbeat():
                return server_messages.heartbeat_ack(re=seq, server_time=self._node.clock.now_us())
            case client_messages.Start():
                return server_messages.answer("started", re=seq, items=await attempts.start(message.items))
            case client_messages.Renew():
                return server_messages.answer("renewed", re=seq, items=await self._renew(message))
            case client_messages.Step():
                return server_messages.answer("stepped", re=seq, items=await attempts.step(message.items))
            case client_messages.Finish():
                self._slots.finish_received(item.attempt_id for item in message.items)
                return server_messages.answer("finished", re=seq, items=await attempts.finish(message.items))
            case client_messages.Release():
                return server_messages.answer("released", re=seq, items=await attempts.release(message.items))
            case client_messages.Log():
                await self._append_logs(message)
                return server_messages.logged(re=seq)
            case client_messages.Resize():
                await self._resize(message.capacity, message.reserve)
                return server_messages.resized(re=seq, capacity=message.capacity)
            case client_messages.Drain():
                await self._drain_for_worker()
                return server_messages.draining(re=seq, running=self.held.running)

    async def _renew(self, message: client_messages.Renew) -> list[Result]:
        results = await self._attempts.renew(message.items)
        for result in results:
            if result.cancel_requested:
                self.ask_to_stop(result.attempt_id, CancelReason.REQUESTED)
        return results

    async def _append_logs(self, message: client_messages.Log) -> None:
        # A worker may only write to the logs of attempts that this connection holds.
        own = [item for item in message.items if self.held.find(item.held)]
        if own and settings.ORBIT.retain_task_logs_days:
            lines = [logs.Lines(item.attempt_id, item.text, item.dropped) for item in own]
            await self._in_db_thread(lambda: logs.append(lines))

    async def _resize(self, capacity: int, reserve: int) -> None:
        slots_before = self._capacity.slots
        self._capacity = self._capacity._replace(total=capacity, reserve=reserve)
        self._update_claim_request()
        if self._capacity.slots != slots_before:
            self._store_capacity()
        await self._revoke_excess()

    async def _revoke_excess(self) -> None:
        """Revokes unstarted reservations beyond the capacity, newest first."""
        excess = self._capacity.excess(len(self.held))
        surplus = self.held.unstarted_newest_first()[:excess]
        for attempt_id in await self._attempts.release_unstarted(surplus):
            await self._revoke(attempt_id, RevokeReason.CAPACITY)

    def _store_capacity(self) -> None:
        """Stores the capacity, without the reserve. It runs in the background, because only operators read it."""
        session_id = self._attempts.starter.session_id
        capacity = self._capacity.slots
        draining = self._worker_drain is not WorkerDrain.NONE
        self._background.spawn(
            self._in_db_thread(
                lambda: sessions.announce(session_id, self.connection_id, capacity=capacity, draining=draining)
            )
        )

    async def _in_db_thread(self, work: Callable[[], T]) -> T:
        """Runs blocking database work in the control pool, counted against this application."""
        return await self._node.commit_queues.pool.run(work, key=self.principal.application_id)

    # -- Claims and offers

    @property
    def _takes_offers(self) -> bool:
        is_draining = self._worker_drain is not WorkerDrain.NONE or self._server_drain is not ServerDrain.NONE
        return self._state is State.OPEN and not is_draining

    @property
    def _free_slots(self) -> int:
        return self._capacity.free(len(self.held)) if self._takes_offers else 0

    @property
    def reserve(self) -> int:
        """The part of the capacity that is beyond the worker's slots."""
        return self._capacity.reserve

    @property
    def slow_keys(self) -> frozenset[tuple[str, str | None]]:
        """The fairness keys, each with its queue, that a claim must keep from filling the reserve."""
        if not self.reserve or self.principal.policy is Policy.STRICT:  # An urgent task must never be left behind.
            return frozenset()
        return self._attempts.slow_keys.current(self._node.clock.now_us())

    @property
    def free_urgent_slots(self) -> int | None:
        """The free slots for priorities above 0, or None if `normal_reserved_slots` reserves no slots."""
        return self._capacity.free_for_urgent(self.held.urgent)

    @property
    def starts_at_once(self) -> Starter | None:
        """The worker, if a claim may start attempts for it instead of reserving them.

        After a lost lease this is None until the worker sends a message. Its machine may be down, and each offer would
        use up an attempt.
        """
        return self._attempts.starter if self._starts_on_offer and not self._is_silent_since_lost_lease else None

    def slots_after(self, ended: int) -> int:
        """The number of tasks to claim once `ended` attempts have finished; 0 if more are about to finish."""
        held = len(self.held) - ended
        if not self._takes_offers or self._offers or self._capacity.normal_reserved_slots:
            return 0
        if not self._capacity.reserve and self._slots.more_will_finish(besides=ended):
            return 0
        return self._capacity.worth_claiming(held)

    def _update_claim_request(self) -> None:
        may_claim = not self._offers and self._takes_offers
        wanted = self._capacity.worth_claiming(len(self.held)) if may_claim else 0
        self._node.dispatcher.want(self.connection_id, wanted, urgent_capacity=self.free_urgent_slots)

    def _stop_claiming(self) -> None:
        self._node.dispatcher.unregister(self.connection_id)
        self._offers.clear()

    def deliver(self, offers: Sequence[Offer]) -> None:
        """Offers as many claimed tasks as the worker has free slots for, and releases the rest."""
        free_slots = self._free_slots
        attempts = [HeldAttempt.of(offer.task, is_delivered=False) for offer in offers]
        for attempt in attempts:
            self.held.add(attempt)
        if surplus := attempts[free_slots:]:
            telemetry.OFFERS_UNDELIVERED.inc(len(surplus))
            self._background.spawn(self._release_unsent(surplus))
        self._offers.extend(offers[:free_slots])
        if self._offers.start_sending():
            # This runs after sending has started, so a slow worker claims nothing until it has read these offers.
            asyncio.get_running_loop().call_soon(self._update_claim_request)

    async def _release_unsent(self, unsent: Sequence[HeldAttempt]) -> None:
        await self._attempts.release_unstarted(unsent)
        self._update_claim_request()
        self._close_if_drained()

    async def _send_offer(self, offer: Offer) -> None:
        attempt = self.held.get(offer.task.attempt_id or "")
        if attempt is None:
            return  # It was revoked or expired while it was queued.
        attempt.is_delivered, attempt.offered_at = True, time.monotonic()
        telemetry.OFFERS.inc()
        if attempt.is_running:
            telemetry.attempt_started(self._attempts.starter.session_id, attempt.attempt_id, attempt.task_id)
        capability = self._capabilities[offer.task.handler_ref]
        frame = server_messages.offer(offer, capability, self.principal.policy, self.principal.queue_scope)
        await self._outlet.send(frame)

    def reservations_that_could_yield(self) -> list[HeldAttempt]:
        """The unstarted reservations of a full STRICT session. If a slot is free, an urgent task can use that."""
        if self.principal.policy is not Policy.STRICT or not self._takes_offers or self._free_slots:
            return []
        return self.held.unstarted_newest_first()

    # -- Notices

    def tick(self, now_us: int) -> None:
        """Handles the leases, deadlines and timeouts that have expired by the database's clock."""
        for attempt_id, reason in self.held.due(now_us):
            if isinstance(reason, RevokeReason):
                self.on_attempt_revoked(attempt_id, reason)
            else:
                self.ask_to_stop(attempt_id, reason)

    def on_attempt_revoked(self, attempt_id: str, reason: RevokeReason) -> None:
        """Handles an attempt whose reservation was revoked or whose lease expired."""
        attempt = self.held.drop(attempt_id)
        if attempt is not None and attempt.is_running:
            self._is_silent_since_lost_lease = True
        elif attempt is not None and attempt.is_delivered:
            self._background.spawn(self._revoke(attempt_id, reason))
        self._update_claim_request()
        self._close_if_drained()

    async def _revoke(self, attempt_id: str, reason: RevokeReason) -> None:
        telemetry.REVOKES.labels(reason=reason.value).inc()
        await self._outlet.send(server_messages.revoke(attempt_id=attempt_id, reason=reason))

    def ask_to_stop(self, attempt_id: str, reason: CancelReason) -> None:
        """Sends `cancel` for a running attempt, once for each reason."""
        attempt = self.held.get(attempt_id)
        if attempt is not None and attempt.is_running and reason not in attempt.cancels_sent:
            attempt.cancels_sent |= {reason}
            telemetry.CANCEL_NOTICES.labels(reason=reason.value).inc()
            self._background.spawn(self._outlet.send(server_messages.cancel(attempt_id=attempt_id, reason=reason)))

    async def release_paused(self, queue_ids: frozenset[str]) -> None:
        """Revokes the reservations in paused queues, because they cannot start."""
        unstarted = [attempt for attempt in self.held.unstarted_newest_first() if attempt.queue_id in queue_ids]
        if unstarted:
            for attempt_id in await self._attempts.release_unstarted(unstarted):
                await self._revoke(attempt_id, RevokeReason.QUEUE_PAUSED)
            self._update_claim_request()

    # -- Drains (see the table in `states.py`)

    async def _drain_for_worker(self) -> None:
        """Handles the worker's `drain`: stops the offers and releases the unstarted attempts."""
        if self._worker_drain is WorkerDrain.NONE:
            self._worker_drain = WorkerDrain.REQUESTED
        self._update_claim_request()
        await self._attempts.release_unstarted(self.held.unstarted_newest_first())
        self._store_capacity()

    def drain_for_shutdown(self) -> None:
        """Stops the offers at shutdown. The worker finishes or releases its attempts and connects to another node."""
        if self._server_drain is not ServerDrain.NONE:
            return
        self._server_drain = ServerDrain.REQUESTED
        self._stop_claiming()
        if self.claimant is not None and not self.has_started_closing:
            unsent = [attempt for attempt in self.held if not attempt.is_delivered]
            self._background.spawn(self._outlet.send(server_messages.drain()))
            self._background.spawn(self._attempts.release_unstarted(unsent))

    def drain_for_operator(self) -> None:
        """Stops the offers, releases the unstarted attempts, and closes after the last attempt has finished.

        The worker sees the same messages as at a node's shutdown, so it reconnects.
        """
        if self.claimant is None or self.has_started_closing or self._server_drain is not ServerDrain.NONE:
            return
        self._server_drain = ServerDrain.REQUESTED
        self._stop_claiming()
        self._background.spawn(self._release_then_close_when_empty())

    async def _release_then_close_when_empty(self) -> None:
        await self._outlet.send(server_messages.drain())
        delivered = {attempt.attempt_id for attempt in self.held if attempt.is_delivered}
        try:
            for attempt_id in await self._attempts.release_unstarted(self.held.unstarted_newest_first()):
                if attempt_id in delivered:
                    await self._revoke(attempt_id, RevokeReason.CAPACITY)
        finally:  # If the database is unavailable, the reservations expire instead.
            self._server_drain = ServerDrain.CLOSE_WHEN_EMPTY
            self._close_if_drained()

    def _close_if_drained(self) -> None:
        if len(self.held) or self.has_started_closing:
            return
        if self._server_drain is ServerDrain.CLOSE_WHEN_EMPTY and self._worker_drain is WorkerDrain.NONE:
            self.end(CloseCode.NODE_RESTARTS, "an operator requested a drain; reconnect")
        elif self._worker_drain is WorkerDrain.ANSWERED:
            self._worker_drain = WorkerDrain.COMPLETE
            self._background.spawn(self._send_drained())

    async def _send_drained(self) -> None:
        await self._outlet.send(server_messages.drained())
        self.end(CloseCode.NORMAL, "drained")

    # -- Close

    def end(self, code: CloseCode, reason: str, *, re: int | None = None) -> None:
        """Closes the connection, after waiting up to `CLOSE_WAIT_SECONDS` for pending answers."""
        if self.has_started_closing:
            return
        self._state = State.CLOSED if self.is_disconnected else State.CLOSING
        self._hello_wait.stop()
        self._stop_claiming()
        session_id = None if self.claimant is None else self.claimant.session_id
        telemetry.connection_closed(session_id=session_id, code=code, reason=reason)
        self._background.spawn(self._close(code, reason, re))

    async def _close(self, code: CloseCode, reason: str, re: int | None) -> None:
        if self._answering:
            await asyncio.wait(self._answering, timeout=CLOSE_WAIT_SECONDS)
        if code in closing.ERROR_CODES:
            await self._outlet.send(server_messages.error(code=closing.ERROR_CODES[code], message=reason, re=re))
        await self._outlet.close(code, reason)
