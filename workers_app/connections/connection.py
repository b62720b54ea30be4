"""One worker's connection, from `hello` to close: offers, notices and drain.

    hello -> open -> (drain) -> ended -> gone

The socket's reader never waits for a claim: messages are answered by tasks of their own, at most 64 at a time, each
message exactly once; offers come in from the dispatcher. A connection is *ended* when its close was decided and *gone*
when the socket is; only then its unstarted reservations go back.

No sockets here: `Outlet` is what a consumer gives, `Node` what the node gives. Everything belongs to the event loop.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, Protocol, TypeVar

from django.conf import settings

from tasks_app.attempt_items import Claimant, Starter
from tasks_app.domain.tasks import logs
from tasks_app.domain.tasks.claims import Offer
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.errors import OrbitError
from tasks_app.limits import FRAME_BYTES_MAX, INBOUND_FRAMES_IN_FLIGHT_MAX, LOG_BYTES_MAX
from tasks_app.states import Policy
from tasks_app.yielding import free_urgent_slots
from workers_app import sessions, telemetry
from workers_app.claiming.dispatcher import Dispatcher
from workers_app.connections.attempt_messages import AttemptMessages
from workers_app.connections.commit_queues import CommitQueues
from workers_app.connections.freed_slots import FreedSlots
from workers_app.connections.held_attempts import Due, HeldAttempt, HeldAttempts
from workers_app.database_clock import DatabaseClock
from workers_app.protocol import client_messages, closing, server_messages
from workers_app.protocol.client_messages import Capability
from workers_app.protocol.closing import CloseCode, ProtocolError
from workers_app.protocol.server_messages import CancelReason, RevokeReason
from workers_app.sessions import OpenedSession

T = TypeVar("T")

ENDING_SECONDS = 1.0  # for answers that are under way when the close is decided


class Outlet(Protocol):
    """The socket. Both wait while the peer does not read and are harmless after the end."""

    async def send(self, text: str) -> None: ...

    async def close(self, code: int, reason: str) -> None: ...


class Node(Protocol):
    """What a connection needs of its node."""

    node_id: str
    commit_queues: CommitQueues
    dispatcher: Dispatcher
    clock: DatabaseClock

    def speaks_for(self, session_id: str, connection: WorkerConnection) -> None:
        """From now on `connection` speaks for the session; one that did before is told."""

    def forget(self, connection: WorkerConnection) -> None:
        """The connection is gone."""


class WorkerConnection:
    """See the module. `principal` is who opened the handshake."""

    def __init__(self, *, connection_id: str, principal: Principal, address: str, outlet: Outlet, node: Node) -> None:
        self.connection_id = connection_id
        self.principal = principal
        self.session_id: str | None = None
        self.queue_ids: tuple[str, ...] = ()
        self.claimant: Claimant | None = None  # once it is registered for claims
        self.held = HeldAttempts()
        self.capacity = 0
        self._slots = FreedSlots(self._update_claim_request)
        self._address = address
        self._outlet = outlet
        self._node = node
        self._attempts: AttemptMessages | None = None
        self._starter: Starter | None = None
        self._starts_on_offer = False
        self._is_in_doubt = False  # a lease was lost, and no message came since
        self._normal_reserved_slots = 0
        self._capabilities: dict[int, Capability] = {}
        self._undelivered: deque[Offer] = deque()
        self._delivery: asyncio.Task[None] | None = None
        self._in_flight = asyncio.Semaphore(INBOUND_FRAMES_IN_FLIGHT_MAX)
        self._answering: set[asyncio.Task[None]] = set()
        self._background: set[asyncio.Task[None]] = set()
        self._hello_timer: asyncio.TimerHandle | None = None
        self._is_draining = False
        self._is_drain_answered = False
        self._is_drained_sent = False
        self._offers_stopped = False
        self._is_sent_away = False
        self._ended: CloseCode | None = None
        self._is_gone = False

    @property
    def has_ended(self) -> bool:
        """Whether it was told to close; its socket may take a moment longer."""
        return self._ended is not None

    # -- What the socket brings

    def opened(self) -> None:
        """The handshake is done: the worker has some seconds for its hello."""
        seconds = settings.ORBIT.hello_timeout_ms / 1000
        self._hello_timer = asyncio.get_running_loop().call_later(
            seconds, self.end, CloseCode.SILENT, f"no hello within {seconds:g} s"
        )

    async def received(self, text: str | None) -> None:
        """A frame (None: a binary one). Waits while 64 messages are being answered."""
        if self._ended is not None:
            return
        self._is_in_doubt = False
        try:
            if text is None:
                raise ProtocolError("frames must be text")
            message = client_messages.parse_client_message(text)
            if isinstance(message, client_messages.Hello):
                if self._hello_timer is None:
                    raise ProtocolError("hello was said already")
                await self._hello(message)
                return
            if self._attempts is None:
                raise ProtocolError("the first message must be hello", seq=message.seq)
        except ProtocolError as fault:
            self.end(fault.close_code, fault.message, re=fault.seq)
            return
        await self._in_flight.acquire()
        task = asyncio.get_running_loop().create_task(self._answer(message, self._attempts))
        self._answering.add(task)
        task.add_done_callback(self._answered)

    def _answered(self, task: asyncio.Task[None]) -> None:
        self._answering.discard(task)
        self._in_flight.release()

    async def lost(self) -> None:
        """The socket is gone. What has not started goes back at once, what runs goes on under its lease."""
        if self._is_gone:
            return
        self._is_gone = True
        self._stop_claiming()
        self._undelivered.clear()
        try:
            if self.session_id is not None and self._attempts is not None:
                await self._leave_session(self.session_id)
        finally:
            self._node.forget(self)

    async def _leave_session(self, session_id: str) -> None:
        unstarted = [one.as_held(self.principal.namespace_id) for one in self.held.unstarted_newest_first()]
        telemetry.connection_lost(session_id=session_id, reserved=len(unstarted), running=self.held.running)
        try:
            await self._run(lambda: sessions.close_session(session_id, self.connection_id, unstarted=unstarted))
        except Exception as error:  # what it holds returns by its leases
            telemetry.failed("close of a session", error)

    # -- Hello

    async def _hello(self, hello: client_messages.Hello) -> None:
        if self._hello_timer is not None:
            self._hello_timer.cancel()
            self._hello_timer = None
        hello.check_policy(self.principal.policy)
        try:
            opened = await self._run(
                lambda: sessions.open_session(
                    self.principal, hello, node_id=self._node.node_id, connection_id=self.connection_id
                )
            )
        except OrbitError as error:
            self.end(closing.CLOSE_CODES.get(error.code, CloseCode.PROTOCOL), error.message)
            return
        except Exception as error:  # nothing was promised yet: the worker connects again
            telemetry.failed("hello", error)
            self.end(CloseCode.NODE_RESTARTS, "the session could not be opened now; connect again")
            return
        if self._is_gone:
            await self._run(lambda: sessions.close_session(opened.session_id, self.connection_id))
            return
        self._open(hello, opened)
        await self._outlet.send(
            _welcome(opened, node_id=self._node.node_id, policy=self.principal.policy, with_logs=hello.logs)
        )
        for task in opened.held:
            if task.cancel_requested_at is not None:
                self.ask_to_stop(task.attempt_id or "", CancelReason.REQUESTED)
        if self._offers_stopped:
            await self._outlet.send(server_messages.drain())
        elif self._ended is None:
            self.claimant = self._claimant(hello, opened)
            self._node.dispatcher.register(self, self.claimant)
            await self._shrink()
            self._update_claim_request()

    def _open(self, hello: client_messages.Hello, opened: OpenedSession) -> None:
        self.session_id = opened.session_id
        self.queue_ids = hello.queue_ids
        self.capacity = hello.capacity
        self._normal_reserved_slots = hello.normal_reserved_slots
        self._capabilities = {
            ref: capability
            for refs in (opened.handler_refs, opened.handler_refs_with_steps)
            for capability, ref in refs.items()
        }
        self._node.clock.note(opened.now_us)
        # In a STRICT namespace a reservation may have to give way until its worker starts it.
        self._starts_on_offer = hello.start_on_offer and self.principal.policy is Policy.AGED
        self._starter = Starter(
            self.principal.credential_id, opened.session_id, hello.worker_name, knows_steps=hello.steps
        )
        self._attempts = AttemptMessages(
            held=self.held,
            queues=self._node.commit_queues,
            clock=self._node.clock,
            principal=self.principal,
            starter=self._starter,
            connection_id=self.connection_id,
        )
        for task in opened.held:
            self.held.add(HeldAttempt.of(task, is_delivered=True))
        self._node.speaks_for(opened.session_id, self)
        telemetry.session_opened(
            session_id=opened.session_id,
            worker_name=hello.worker_name,
            resumed=opened.resumed,
            held=len(self.held),
            address=self._address,
        )

    def _claimant(self, hello: client_messages.Hello, opened: OpenedSession) -> Claimant:
        return Claimant(
            session_id=opened.session_id,
            application_id=self.principal.application_id,
            namespace_id=self.principal.namespace_id,
            policy=self.principal.policy,
            queue_ids=hello.queue_ids,
            handler_refs=tuple(sorted(self._capabilities)),
            resource_keys=hello.resource_keys,
        )

    @property
    def starts_at_once(self) -> Starter | None:
        """The worker, if it runs at once what it is offered. Not one that has lost a lease and said nothing since: what
        is sent to a machine that is gone would use up attempts."""
        return self._starter if self._starts_on_offer and not self._is_in_doubt else None

    # -- Answering

    async def _answer(self, message: client_messages.SequencedMessage, attempts: AttemptMessages) -> None:
        kind = type(message).__name__.lower()
        telemetry.MESSAGES.labels(type=kind).inc()
        try:
            answer = await self._answer_to(message, attempts)
        except Exception as error:
            telemetry.failed(kind, error)
            code, words = ("INTERNAL", "something went wrong")
            if telemetry.is_busy(error):
                code, words = ("UNAVAILABLE", "repeat the same message")
            answer = server_messages.error(code=code, message=words, re=message.seq)
        await self._outlet.send(answer)
        self._is_drain_answered |= isinstance(message, client_messages.Drain)
        self._slots.changed(by_end=isinstance(message, client_messages.Finish), is_any_left=len(self.held) > 0)
        self._close_if_drained()

    async def _answer_to(self, message: client_messages.SequencedMessage, attempts: AttemptMessages) -> str:
        match message:
            case client_messages.Heartbeat():
                return server_messages.heartbeat_ack(re=message.seq, server_time=self._node.clock.now_us())
            case client_messages.Start():
                return server_messages.answer("started", re=message.seq, items=await attempts.start(message.items))
            case client_messages.Renew():
                results = await attempts.renew(message.items)
                for result in results:
                    if result.cancel_requested:
                        self.ask_to_stop(result.attempt_id, CancelReason.REQUESTED)
                return server_messages.answer("renewed", re=message.seq, items=results)
            case client_messages.Step():
                return server_messages.answer("stepped", re=message.seq, items=await attempts.step(message.items))
            case client_messages.Finish():
                return server_messages.answer("finished", re=message.seq, items=await attempts.finish(message.items))
            case client_messages.Release():
                return server_messages.answer("released", re=message.seq, items=await attempts.release(message.items))
            case client_messages.Log():
                return await self._log(message)
            case client_messages.Resize():
                return await self._resize(message)
            case client_messages.Drain():
                return await self._drain(message, attempts)

    async def _log(self, message: client_messages.Log) -> str:
        """Of attempts that are held here; anything else is nobody's to write to."""
        held = [
            logs.Lines(item.attempt_id, item.text, item.dropped)
            for item in message.items
            if (attempt := self.held.get(item.attempt_id)) and attempt.fencing_token == item.held.fencing_token
        ]
        if held and settings.ORBIT.retain_task_logs_days:
            await self._run(lambda: logs.append(held))
        return server_messages.logged(re=message.seq)

    async def _resize(self, message: client_messages.Resize) -> str:
        self.capacity = message.capacity
        self._update_claim_request()
        await self._shrink()
        self._save_capacity()
        return server_messages.resized(re=message.seq, capacity=message.capacity)

    async def _shrink(self) -> None:
        """Revoke unstarted reservations beyond the capacity, newest first."""
        surplus = self.held.unstarted_newest_first()[: max(0, len(self.held) - self.capacity)]
        if surplus and self._attempts is not None:
            for attempt_id in await self._attempts.give_back(surplus):
                await self._revoke(attempt_id, RevokeReason.CAPACITY)

    async def _drain(self, message: client_messages.Drain, attempts: AttemptMessages) -> str:
        self._is_draining = True
        self._update_claim_request()
        await attempts.give_back(self.held.unstarted_newest_first())
        self._save_capacity()
        return server_messages.draining(re=message.seq, running=self.held.running)

    def _save_capacity(self) -> None:
        """Write down what the worker said, for people who look; nobody waits for it."""
        session_id, capacity, draining = self.session_id, self.capacity, self._is_draining
        if session_id is not None:
            self._spawn(
                self._run(
                    lambda: sessions.announce(session_id, self.connection_id, capacity=capacity, draining=draining)
                )
            )

    def _close_if_drained(self) -> None:
        """When nothing of the session is held any more, after the answer to `drain` or after it was sent away."""
        if self._is_sent_away and not self._is_draining and not len(self.held):
            self.end(CloseCode.NODE_RESTARTS, "an operator asked for a drain; connect again")
        if self._is_drain_answered and not len(self.held) and not self._is_drained_sent and self._ended is None:
            self._is_drained_sent = True
            self._spawn(self._say_drained())

    async def _say_drained(self) -> None:
        await self._outlet.send(server_messages.drained())
        self.end(CloseCode.NORMAL, "drained")

    # -- Offers

    @property
    def _takes_offers(self) -> bool:
        return self._ended is None and not (self._is_gone or self._is_draining or self._offers_stopped)

    def slots_after(self, ended: int) -> int:
        """How many tasks it will want once so many of its attempts have ended; 0 also if more are about to end."""
        held = len(self.held) - ended
        if not self._takes_offers or self._undelivered or self._normal_reserved_slots:
            return 0
        return 0 if held and self._slots.more_will_end else max(0, self.capacity - held)

    def deliver(self, offers: Sequence[Offer]) -> None:
        """Claimed tasks, reserved or running already: delivered as far as there is room, the others given back."""
        room = max(0, self.capacity - len(self.held)) if self._takes_offers else 0
        for offer in offers:
            self.held.add(HeldAttempt.of(offer.task, is_delivered=False))
        if len(offers) > room and self._attempts is not None:
            telemetry.OFFERS_UNDELIVERED.inc(len(offers) - room)
            surplus = [self.held.get(offer.task.attempt_id or "") for offer in offers[room:]]
            self._spawn(self._give_back_unsent([attempt for attempt in surplus if attempt is not None], self._attempts))
        self._undelivered.extend(offers[:room])
        if self._undelivered and self._delivery is None:
            self._delivery = self._spawn(self._deliver())
            # Runs after the first step of the delivery: a slow reader wants nothing until it has read these.
            asyncio.get_running_loop().call_soon(self._update_claim_request)

    async def _give_back_unsent(self, unsent: Sequence[HeldAttempt], attempts: AttemptMessages) -> None:
        await attempts.give_back(unsent)
        self._update_claim_request()
        self._close_if_drained()

    async def _deliver(self) -> None:
        try:
            while self._undelivered and self._takes_offers:
                offer = self._undelivered.popleft()
                attempt_id = offer.task.attempt_id or ""
                attempt = self.held.get(attempt_id)
                if attempt is None:
                    continue  # revoked or run out before it could be sent
                attempt.is_delivered = True
                telemetry.OFFERS.inc()
                if attempt.is_running:
                    telemetry.attempt_started(self.session_id or "", attempt_id, attempt.task_id)
                await self._outlet.send(
                    server_messages.offer(offer, self._capabilities[offer.task.handler_ref], self.principal.policy)
                )
        finally:
            self._delivery = None
            self._slots.taken()

    def _update_claim_request(self) -> None:
        """What is held or may be held changed: tell the dispatcher what is wanted now."""
        free = max(0, self.capacity - len(self.held))
        if not self._takes_offers or self._undelivered:
            free = 0
        self._node.dispatcher.want(self.connection_id, free, urgent_capacity=self.free_urgent_slots)

    def _stop_claiming(self) -> None:
        if self._hello_timer is not None:
            self._hello_timer.cancel()
            self._hello_timer = None
        self._node.dispatcher.unregister(self.connection_id)

    # -- Giving way (STRICT)

    def reservations_that_could_yield(self) -> list[HeldAttempt]:
        """Unstarted reservations of a full STRICT session; with a free slot an urgent task needs nobody's place."""
        if self.principal.policy is not Policy.STRICT or not self._takes_offers or len(self.held) < self.capacity:
            return []
        return self.held.unstarted_newest_first()

    @property
    def free_urgent_slots(self) -> int | None:
        """What `normal_reserved_slots` leaves for priorities above 0; None where it reserves nothing."""
        if not self._normal_reserved_slots:
            return None
        return free_urgent_slots(
            capacity=self.capacity, normal_reserved_slots=self._normal_reserved_slots, urgent_held=self.held.urgent
        )

    # -- Notices

    def take_back(self, attempt_id: str, reason: RevokeReason) -> None:
        """The database took an attempt away: its reservation is no longer the worker's, or its lease was lost."""
        attempt = self.held.drop(attempt_id)
        self._is_in_doubt |= attempt is not None and attempt.is_running
        if attempt is not None and not attempt.is_running and attempt.is_delivered:
            self._spawn(self._revoke(attempt_id, reason))
        self._update_claim_request()
        self._close_if_drained()

    async def _revoke(self, attempt_id: str, reason: RevokeReason) -> None:
        telemetry.REVOKES.labels(reason=reason.value).inc()
        await self._outlet.send(server_messages.revoke(attempt_id=attempt_id, reason=reason))

    def ask_to_stop(self, attempt_id: str, reason: CancelReason) -> None:
        """A running attempt should stop: told once for a request, once for a limit that it passed."""
        attempt = self.held.get(attempt_id)
        if attempt is None or not attempt.is_running or reason in attempt.told:
            return
        attempt.told |= {reason}
        telemetry.CANCEL_NOTICES.labels(reason=reason.value).inc()
        self._spawn(self._outlet.send(server_messages.cancel(attempt_id=attempt_id, reason=reason)))

    async def give_back_paused(self, queue_ids: frozenset[str]) -> None:
        """Reservations in paused queues go back: they could not start."""
        unstarted = [attempt for attempt in self.held.unstarted_newest_first() if attempt.queue_id in queue_ids]
        if unstarted and self._attempts is not None:
            for attempt_id in await self._attempts.give_back(unstarted):
                await self._revoke(attempt_id, RevokeReason.QUEUE_PAUSED)
            self._update_claim_request()

    def tick(self, now_us: int) -> None:
        """Look at what time has done, by the database's clock."""
        for attempt, due in self.held.due(now_us):
            if due is Due.LEASE:
                self.take_back(attempt.attempt_id, RevokeReason.LEASE_LOST)
            elif due is Due.DEADLINE:
                self.ask_to_stop(attempt.attempt_id, CancelReason.DEADLINE)
            else:
                self.ask_to_stop(attempt.attempt_id, CancelReason.ATTEMPT_TIMEOUT)

    # -- The end

    def leave(self) -> None:
        """The node goes down: no more offers; the worker finishes or lets go and connects elsewhere."""
        if not self._offers_stopped:
            self._offers_stopped = True
            self._stop_claiming()
            self._undelivered.clear()
            if self._attempts is not None and self._ended is None:
                self._spawn(self._outlet.send(server_messages.drain()))
                self._spawn(self._attempts.give_back([one for one in self.held if not one.is_delivered]))

    def send_away(self) -> None:
        """An operator asked for a drain: no more offers, what has not started goes back, and the close comes when the
        last attempt has ended. To the worker it is a node that goes down: it connects again."""
        if not self._offers_stopped and self._attempts is not None and self._ended is None:
            self._offers_stopped = True
            self._stop_claiming()
            self._undelivered.clear()
            self._spawn(self._send_away(self._attempts))

    async def _send_away(self, attempts: AttemptMessages) -> None:
        await self._outlet.send(server_messages.drain())
        delivered = {one.attempt_id for one in self.held if one.is_delivered}
        try:
            for attempt_id in await attempts.give_back(self.held.unstarted_newest_first()):
                if attempt_id in delivered:
                    await self._revoke(attempt_id, RevokeReason.CAPACITY)
        finally:  # without a database they return by their leases
            self._is_sent_away = True
            self._close_if_drained()

    @property
    def is_idle(self) -> bool:
        """Nothing runs and no message is being answered."""
        return not self.held.running and not self._answering

    @property
    def is_gone(self) -> bool:
        return self._is_gone

    def end(self, code: CloseCode, reason: str, *, re: int | None = None) -> None:
        """Close the connection. Answers that are under way still go out, for a moment."""
        if self._ended is None:
            self._ended = code
            self._stop_claiming()
            telemetry.connection_closed(session_id=self.session_id, code=code, reason=reason)
            self._spawn(self._close(code, reason, re))

    async def _close(self, code: CloseCode, reason: str, re: int | None) -> None:
        if self._answering:
            await asyncio.wait(self._answering, timeout=ENDING_SECONDS)
        if code in closing.ERROR_CODES:
            await self._outlet.send(server_messages.error(code=closing.ERROR_CODES[code], message=reason, re=re))
        await self._outlet.close(code, reason)

    async def _run(self, work: Callable[[], T]) -> T:
        """Work on the session, in a control thread of the application's share."""
        return await self._node.commit_queues.pool.run(work, key=self.principal.application_id)

    # -- Work that nobody awaits

    def _spawn(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[None]:
        task = asyncio.get_running_loop().create_task(self._guarded(work))
        self._background.add(task)
        task.add_done_callback(self._background.discard)
        return task

    async def _guarded(self, work: Coroutine[Any, Any, Any]) -> None:
        try:
            await work
        except Exception as error:  # told where it can be acted on; nothing of the connection depends on it
            telemetry.failed("background", error)


def _welcome(opened: OpenedSession, *, node_id: str, policy: Any, with_logs: bool) -> str:
    configuration = settings.ORBIT
    return server_messages.welcome(
        session_id=opened.session_id,
        node_id=node_id,
        server_time=opened.now_us,
        scan_cycle_ms=configuration.scan_cycle_ms,
        reservation_ms=configuration.reservation_ms,
        lease_ms=configuration.lease_ms,
        max_message_bytes=FRAME_BYTES_MAX,
        namespace_policy=policy,
        resumed=opened.resumed,
        log_bytes_max=LOG_BYTES_MAX if with_logs and configuration.retain_task_logs_days else None,
        held=opened.held,
    )
