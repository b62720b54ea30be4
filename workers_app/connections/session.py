"""Answers a worker's messages, and notifies it when an attempt must end. Each connection gets a new `Session`.

A drain stops the offers and lets the running attempts finish. There are three kinds:

    Initiator  Attempts released   The server sends          Who closes, and when
    ---------  ------------------  ------------------------  ----------------------------------------------------
    worker     all unstarted       `draining`, `drained`     the connection, when it owns no attempts (NORMAL)
    shutdown   those not yet sent  `drain`                   the worker, or the server later in its shutdown
    operator   all unstarted       `drain`, then `revoke`    the connection, when it owns no attempts
                                   for each that was sent    (NODE_RESTARTS, unless the worker has drained too)

The worker and the server can each request a drain, both at the same time, so each side's drain has its own state. No
state ever moves backwards.
"""

from collections.abc import Callable, Iterable
from enum import Enum, auto
from typing import Protocol

from django.conf import settings

from tasks_app.domain.core.attempts import logs
from tasks_app.domain.core.records.rows import TaskRow
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.rules.attempt_items import Result, Starter
from tasks_app.rules.inquiries import Subject
from tasks_app.runtime.overload import Load
from workers_app import sessions, telemetry
from workers_app.background import Background
from workers_app.claiming.dispatcher import Dispatcher
from workers_app.connections.attempt_messages import AttemptMessages
from workers_app.connections.commit_queues import CommitQueues
from workers_app.connections.inquiry_messages import InquiryMessages
from workers_app.connections.offers import Offers
from workers_app.connections.owned_attempts import OwnedAttempt, OwnedAttempts
from workers_app.database_clock import DatabaseClock
from workers_app.poll_pace import PollPace
from workers_app.protocol import client_messages, server_messages
from workers_app.protocol.closing import CloseCode, Closure
from workers_app.protocol.server_messages import CancelReason, RevokeReason

BULK_ANSWER_LENGTH = 16 * 1024  # A longer answer carries recorded steps or a payload.


class Closable(Protocol):
    @property
    def has_started_closing(self) -> bool: ...

    async def send(self, text: str) -> None: ...

    def end(self, code: CloseCode, reason: str) -> None: ...


class Connection(Closable, Protocol):
    connection_id: str
    principal: Principal

    async def wait_for_reader(self) -> None: ...


class Services(Protocol):
    commit_queues: CommitQueues
    dispatcher: Dispatcher
    clock: DatabaseClock
    load: Load
    pace: PollPace


class Session:
    def __init__(
        self, hello: client_messages.Hello, opened: sessions.OpenedSession, *, connection: Connection, node: Services
    ) -> None:
        self.session_id = opened.session_id
        self._connection = connection
        self._node = node
        self._background = Background()
        # An idle server slows its timers. The first attempt resumes them, so that its expiry is noticed in time.
        self.owned = OwnedAttempts(on_first=node.pace.note_activity)
        for task in opened.owned:
            self.owned.add(OwnedAttempt.of(task, is_delivered=True))
        principal = connection.principal
        self.inquiries = InquiryMessages(principal, hello, opened, node.commit_queues.pool)
        self._attempts = AttemptMessages(
            owned=self.owned,
            queues=node.commit_queues,
            clock=node.clock,
            load=node.load,
            principal=principal,
            starter=Starter(
                principal.credential_id,
                self.session_id,
                hello.worker_name,
                supports_steps=hello.steps,
                reads_pages=hello.step_pages,
                declarations=self.inquiries.declarations,
            ),
            accepts_late_results=hello.late_results,
            accepts_unsafe_starts=hello.start_unsafe or hello.probes,
            connection_id=connection.connection_id,
        )
        self.offers = Offers(
            hello,
            opened,
            attempts=self._attempts,
            dispatcher=node.dispatcher,
            send=connection.send,
            wait_for_reader=connection.wait_for_reader,
            on_released=self._owned_changed,
        )
        self.drains = Drains(connection, self._attempts, self.offers)

    def message_received(self) -> None:
        self.offers.worker_answered()

    async def answer(self, message: client_messages.SequencedMessage) -> None:
        """Handles a message, and sends its answer.

        A long answer waits until the worker has read earlier data. That of `renew` never waits, because leases depend
        on it.
        """
        kind = type(message).__name__.lower()
        telemetry.MESSAGES.labels(type=kind).inc()
        try:
            answer = await self._answer_to(message)
        except Exception as error:
            telemetry.failed(kind, error)
            if telemetry.is_busy(error):
                reason = "the node is busy or cannot reach its database; the message can be sent again"
                answer = server_messages.error(code="UNAVAILABLE", message=reason, re=message.seq)
            else:
                answer = server_messages.error(code="INTERNAL", message="internal server error", re=message.seq)
        if len(answer) > BULK_ANSWER_LENGTH and not isinstance(message, client_messages.Renew):
            await self._connection.wait_for_reader()
        await self._connection.send(answer)
        if isinstance(message, client_messages.Drain):
            self.drains.worker_was_answered()
        self._owned_changed()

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
            case client_messages.Fetch():
                return server_messages.answer("fetched", re=seq, items=await attempts.fetch(message.items))
            case client_messages.Finish():
                self.offers.slots_freed(message.items)
                results = await attempts.finish(message.items, may_wait=self.offers.may_delay_finishes)
                return server_messages.answer("finished", re=seq, items=results)
            case client_messages.Release():
                return server_messages.answer("released", re=seq, items=await attempts.release(message.items))
            case client_messages.Log():
                await self._append_logs(message)
                return server_messages.logged(re=seq)
            case client_messages.Inquire() | client_messages.Answer():
                return await self.inquiries.reply_to(message)
            case client_messages.Resize():
                await self._resize(message)
                return server_messages.resized(re=seq, capacity=message.capacity)
            case client_messages.Drain():
                await self.drains.for_worker()
                self._store_capacity()
                return server_messages.draining(re=seq, running=self.owned.running)

    async def _renew(self, message: client_messages.Renew) -> list[Result]:
        results = await self._attempts.renew(message.items)
        for result in results:
            if result.cancel_requested:
                self.send_cancel(result.attempt_id, CancelReason.REQUESTED)
        return results

    async def _append_logs(self, message: client_messages.Log) -> None:
        own = [item for item in message.items if self.owned.find(item.ref)]
        if own and settings.ORBIT.retain_task_logs_days:
            lines = [logs.Lines(item.attempt_id, item.text, item.dropped) for item in own]
            await self._in_db_thread(lambda: logs.append(lines))

    async def _resize(self, message: client_messages.Resize) -> None:
        slots_before = self.offers.capacity.slots
        self.offers.resize(message.capacity, message.reserve)
        if self.offers.capacity.slots != slots_before:
            self._store_capacity()
        await self.offers.revoke_excess()

    def drain_for_shutdown(self) -> None:
        was_draining = self.drains.has_begun
        self.drains.for_shutdown()
        if self.drains.has_begun and not was_draining:
            self._store_capacity()  # The explanations of why a task waits must not count these slots as free.

    def _store_capacity(self) -> None:
        """Stores the slots for other servers. The write is not awaited, because an old value does no harm."""
        connection_id = self._connection.connection_id
        capacity, draining = self.offers.capacity.slots, self.drains.has_begun
        self._background.spawn(
            self._in_db_thread(
                lambda: sessions.update_capacity(self.session_id, connection_id, capacity=capacity, draining=draining)
            )
        )

    async def _in_db_thread(self, work: Callable[[], object]) -> None:
        await self._node.commit_queues.pool.run(work, key=self._connection.principal.application_id)

    def tick(self, now_us: int) -> None:
        """Revokes or cancels the attempts whose leases or time limits have run out."""
        self.offers.tick(now_us)
        for attempt_id, reason in self.owned.due(now_us):
            if isinstance(reason, RevokeReason):
                self.on_attempt_revoked(attempt_id, reason)
            else:
                self.send_cancel(attempt_id, reason)

    def on_attempt_revoked(self, attempt_id: str, reason: RevokeReason) -> None:
        """Forgets an attempt that the worker no longer owns, and tells the worker if it was a reservation."""
        attempt = self.owned.drop(attempt_id)
        if attempt is not None:
            now_us = self._node.clock.now_us()
            # An event about the task can arrive before `tick` notices that the lease has expired. The
            # `reason` is then a different one, so the time is checked too.
            if reason is RevokeReason.LEASE_LOST or attempt.lease_until <= now_us:
                self.offers.lease_lost(now_us)
            # `revoke` is only for reservations. For a running attempt, the worker's next message is refused.
            if attempt.is_delivered and not attempt.is_running:
                self._background.spawn(self.offers.send_revoke(attempt_id, reason))
        self._owned_changed()

    def _owned_changed(self) -> None:
        self.offers.send_ready()
        self.offers.request_tasks()
        self.drains.close_if_done()

    def send_cancel(self, attempt_id: str, reason: CancelReason) -> None:
        attempt = self.owned.get(attempt_id)
        if attempt is None or not attempt.is_running or reason in attempt.cancels_sent:
            return
        if not attempt.is_delivered:  # The worker would ignore the cancel of an attempt that it does not know yet.
            self.offers.withdraw([attempt])
        else:
            attempt.cancels_sent |= {reason}
            telemetry.CANCEL_NOTICES.labels(reason=reason.value).inc()
            self._background.spawn(self._connection.send(server_messages.cancel(attempt_id=attempt_id, reason=reason)))

    def announce_inquiries(self, due: Iterable[Subject]) -> None:
        if not self.drains.has_begun and self.inquiries.can_answer_any(due):
            self._background.spawn(self._connection.send(server_messages.inquiries_due()))

    def repeat_cancel_requests(self, tasks: Iterable[TaskRow]) -> None:
        for task in tasks:
            if task.cancel_requested_at is not None:
                self.send_cancel(task.attempt_id or "", CancelReason.REQUESTED)

    async def disconnected(self, closure: Closure | None) -> None:
        """Releases the unstarted attempts. Running ones keep their leases, so that the worker can resume them."""
        self.offers.stop()
        connection_id, namespace_id = self._connection.connection_id, self._connection.principal.namespace_id
        unstarted = [attempt.as_ref(namespace_id) for attempt in self.owned.unstarted_newest_first()]
        telemetry.connection_lost(session_id=self.session_id, reserved=len(unstarted), running=self.owned.running)
        close = self._in_db_thread(
            lambda: sessions.close_session(self.session_id, connection_id, unstarted=unstarted, closure=closure)
        )
        try:
            await close
        except Exception as error:  # Reservations expire, but a withheld task would become UNKNOWN.
            telemetry.failed("closing a session", error)
            self.offers.withdraw_withheld()


class WorkerDrain(Enum):
    NONE = auto()
    REQUESTED = auto()
    ANSWERED = auto()  # The server has sent `draining`.
    COMPLETE = auto()  # No attempt is left, so the server sends `drained`.


class ServerDrain(Enum):
    NONE = auto()
    REQUESTED = auto()
    CLOSE_WHEN_EMPTY = auto()  # An operator's drain has revoked the unstarted attempts.


class Drains:
    def __init__(self, connection: Closable, attempts: AttemptMessages, offers: Offers) -> None:
        self._connection = connection
        self._attempts = attempts
        self._owned = attempts.owned
        self._offers = offers
        self._worker = WorkerDrain.NONE
        self._server = ServerDrain.NONE
        self._background = Background()

    @property
    def has_begun(self) -> bool:
        return self._worker is not WorkerDrain.NONE or self._server is not ServerDrain.NONE

    async def for_worker(self) -> None:
        if self._worker is WorkerDrain.NONE:
            self._worker = WorkerDrain.REQUESTED
        self._offers.stop()
        await self._attempts.release_unstarted(self._owned.unstarted_newest_first())

    def worker_was_answered(self) -> None:
        if self._worker is WorkerDrain.REQUESTED:
            self._worker = WorkerDrain.ANSWERED

    def for_shutdown(self) -> None:
        if self._begin_server_drain():
            unsent = [attempt for attempt in self._owned if not attempt.is_delivered]
            self._background.spawn(self._connection.send(server_messages.drain()))
            self._background.spawn(self._attempts.release_unstarted(unsent))

    def for_operator(self) -> None:
        if self._begin_server_drain():
            self._background.spawn(self._revoke_then_close_when_empty())

    def _begin_server_drain(self) -> bool:
        if self._server is not ServerDrain.NONE or self._connection.has_started_closing:
            return False
        self._server = ServerDrain.REQUESTED
        self._offers.stop()
        return True

    async def _revoke_then_close_when_empty(self) -> None:
        await self._connection.send(server_messages.drain())
        try:
            # The protocol has no revoke reason for a drain, so this uses CAPACITY.
            await self._offers.revoke(self._owned.unstarted_newest_first(), RevokeReason.CAPACITY)
        finally:  # If the database is unavailable, the reservations expire instead.
            self._server = ServerDrain.CLOSE_WHEN_EMPTY
            self.close_if_done()

    def close_if_done(self) -> None:
        if len(self._owned) or self._connection.has_started_closing:
            return
        if self._server is ServerDrain.CLOSE_WHEN_EMPTY and self._worker is WorkerDrain.NONE:
            self._connection.end(CloseCode.NODE_RESTARTS, "an operator requested a drain; reconnect")
        elif self._worker is WorkerDrain.ANSWERED:
            self._worker = WorkerDrain.COMPLETE
            self._background.spawn(self._send_drained())

    async def _send_drained(self) -> None:
        await self._connection.send(server_messages.drained())
        self._connection.end(CloseCode.NORMAL, "drained")
