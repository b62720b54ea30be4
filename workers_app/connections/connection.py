"""Serves one worker's WebSocket connection, from `hello` to close.

    opened() -> received(hello) -> received(...) -> end() -> lost()

Each message is answered in its own asyncio task, so reading does not wait for the database. `end` starts the close, and
`lost` reports the disconnect, with or without `end`.
"""

import asyncio
import time
from enum import Enum, auto
from functools import partial
from typing import Protocol

from tasks_app.domain.tenants.credentials import Principal
from tasks_app.errors import OrbitError
from tasks_app.limits import INBOUND_FRAMES_IN_FLIGHT_MAX
from workers_app import sessions, telemetry
from workers_app.background import Background, logging_errors
from workers_app.connections import handshake
from workers_app.connections.session import Services, Session
from workers_app.protocol import client_messages, closing, server_messages
from workers_app.protocol.closing import CloseCode, Closure, ProtocolError

CLOSE_WAIT_SECONDS = 1.0
PAUSE_RATIO = 3  # After a damaged frame, a connection pauses for this many times the CPU time that it took.


class State(Enum):
    OPEN = auto()
    CLOSING = auto()  # The server has decided to close. Pending answers are still sent.
    LOST = auto()  # The socket disconnected before the server decided to close.
    CLOSED = auto()  # Both have happened.


class Transport(Protocol):
    """The socket. Its methods wait while the peer is not reading, and are safe to call after the close."""

    async def send(self, text: str) -> None: ...

    async def wait_for_reader(self) -> None: ...

    async def close(self, code: int, reason: str) -> None: ...


class NodeServices(Services, Protocol):
    node_id: str
    is_draining: bool

    def take_over(self, session_id: str, connection: WorkerConnection) -> None:
        """Gives the session to `connection`, and closes the connection that had it before."""

    def forget(self, connection: WorkerConnection) -> None: ...


class WorkerConnection:
    def __init__(
        self, *, connection_id: str, principal: Principal, address: str, transport: Transport, node: NodeServices
    ) -> None:
        self.connection_id = connection_id
        self.principal = principal
        self.session: Session | None = None
        self._address = address
        self._api_refusal: str | None = None
        self._transport = transport
        self._node = node
        self._state = State.OPEN
        self._closure: Closure | None = None
        self._session_to_resume: str | None = None
        self._background = Background()
        self._hello_wait = handshake.HelloWait()
        self._in_flight = asyncio.Semaphore(INBOUND_FRAMES_IN_FLIGHT_MAX)
        self._answering: set[asyncio.Task[None]] = set()

    @property
    def has_started_closing(self) -> bool:
        return self._state in (State.CLOSING, State.CLOSED)

    @property
    def is_disconnected(self) -> bool:
        return self._state in (State.LOST, State.CLOSED)

    @property
    def is_idle(self) -> bool:
        if self.session is None:
            return True
        return not self.session.owned.running and not self._answering

    def opened(self, *, api_refusal: str | None = None) -> None:
        """Starts the timeout for `hello`.

        `api_refusal` says why the worker's HTTP requests would fail. It is still served, because plain tasks make none.
        """
        self._api_refusal = api_refusal
        self._hello_wait.start(on_timeout=lambda reason: self.end(CloseCode.SILENT, reason))

    async def received(self, text: str | None) -> None:
        """Handles a frame (None for a binary frame). Waits while too many messages are still unanswered."""
        if self.has_started_closing:
            return
        try:
            if text is None:
                raise ProtocolError("frames must be text")
            message = client_messages.parse_sound(text) or await _parse_damaged(text)
            if self._closure is not None:  # The close has begun during the pause after a damaged frame.
                return
            if isinstance(message, client_messages.Hello):
                await self._hello(message)
                return
            if self.session is None:
                raise ProtocolError("the first message must be hello", seq=message.seq)
        except ProtocolError as error:
            self.end(CloseCode.PROTOCOL, error.message, in_reply_to=error.seq)
            return
        # Any message shows that the worker is not frozen, even if its answer has to wait.
        self.session.message_received()
        await self._in_flight.acquire()
        task = asyncio.create_task(self.session.answer(message))
        self._answering.add(task)
        task.add_done_callback(self._on_answered)

    def _on_answered(self, task: asyncio.Task[None]) -> None:
        self._answering.discard(task)
        self._in_flight.release()

    async def _hello(self, hello: client_messages.Hello) -> None:
        node, principal = self._node, self.principal
        self._hello_wait.accept_hello()
        self._session_to_resume = hello.session_id
        hello.check_policy(principal.policy)
        try:
            opened = await node.commit_queues.pool.run(
                lambda: sessions.open_session(principal, hello, node_id=node.node_id, connection_id=self.connection_id),
                key=principal.application_id,
            )
        except OrbitError as error:
            self.end(closing.CLOSE_CODES.get(error.code, CloseCode.PROTOCOL), error.message)
            return
        except Exception as error:  # The worker has received nothing, so it can reconnect.
            telemetry.failed("hello", error)
            self.end(CloseCode.NODE_RESTARTS, "the session could not be opened; reconnect")
            return
        await self._begin_session(hello, opened)

    async def _begin_session(self, hello: client_messages.Hello, opened: sessions.OpenedSession) -> None:
        node, principal = self._node, self.principal
        node.clock.sync(opened.now_us)
        session = self.session = Session(hello, opened, connection=self, node=node)
        node.take_over(opened.session_id, self)
        telemetry.session_opened(
            opened.session_id, hello.worker_name, resumed=opened.resumed, held=len(session.owned), address=self._address
        )
        if self._api_refusal is not None:
            telemetry.worker_cannot_use_api(opened.session_id, hello.worker_name, self._api_refusal)
        welcome = handshake.welcome(principal, hello, opened, node_id=node.node_id, api_refusal=self._api_refusal)
        await self.send(welcome)
        session.repeat_cancel_requests(opened.owned)  # The worker may have missed them while it was disconnected.
        # `end` may have run meanwhile. `lost` has not, because the consumer calls it only after `received` returns.
        if self.has_started_closing:
            session.offers.stop()  # `end` could not do this if it ran before the session existed.
        elif node.is_draining:
            session.drain_for_shutdown()
        else:
            await session.offers.start()

    async def send(self, text: str) -> None:
        await self._transport.send(text)

    async def wait_for_reader(self) -> None:
        """Waits until the worker has read most of what was sent, so that messages never queue behind much bulk data."""
        await self._transport.wait_for_reader()

    def end(self, code: CloseCode, reason: str, *, in_reply_to: int | None = None) -> None:
        if self.has_started_closing:
            return
        self._state = State.CLOSED if self.is_disconnected else State.CLOSING
        self._closure = Closure(code.value, reason)
        self._hello_wait.stop()
        if self.session is not None:
            self.session.offers.stop()
        session_id = None if self.session is None else self.session.session_id
        telemetry.connection_closed(session_id=session_id, code=code, reason=reason)
        self._background.spawn(self._close(code, reason, in_reply_to))

    async def _close(self, code: CloseCode, reason: str, in_reply_to: int | None) -> None:
        if self._answering:
            await asyncio.wait(self._answering, timeout=CLOSE_WAIT_SECONDS)
        if code in closing.ERROR_CODES:
            await self.send(server_messages.error(code=closing.ERROR_CODES[code], message=reason, re=in_reply_to))
        await self._transport.close(code.value, reason)

    async def lost(self, by_socket: Closure | None = None) -> None:
        """`by_socket` says why the server's socket has closed by itself."""
        closure = self._closure or by_socket
        self._state = State.CLOSED if self.has_started_closing else State.LOST
        self._hello_wait.stop()
        try:
            if self.session is not None:
                await self.session.disconnected(closure)
            elif self._session_to_resume is not None and closure is not None:
                note = partial(sessions.note_refusal, self._session_to_resume, self.principal.credential_id, closure)
                noting = self._node.commit_queues.pool.run(note, key=self.principal.application_id)
                await logging_errors(noting, "noting a refused worker")
        finally:
            self._node.forget(self)


async def _parse_damaged(text: str) -> client_messages.ClientMessage:
    """Leaves the event loop to other connections afterwards, or a series of damaged frames would occupy it."""
    started_at = time.thread_time()
    try:
        return client_messages.parse_damaged(text)
    finally:
        await asyncio.sleep((time.thread_time() - started_at) * PAUSE_RATIO)
