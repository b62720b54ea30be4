"""Serves the connection of one storage node.

The transport passes received bytes to `feed`. The connection's own task, `run`, gives them to a `NodeSession` and
handles its events in turn. So the next frame is read only after the previous report was committed and acknowledged.
"""

import asyncio
import contextlib
import time
from collections import deque
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol, TypeVar

from lifecycle_app import telemetry, wakeups
from lifecycle_app.domain import reporting, storage_nodes
from lifecycle_app.domain.storage_nodes import Connected
from lifecycle_app.limits import DELIVERY_BATCH
from lifecycle_app.node_protocol.frames import FrameType
from lifecycle_app.node_protocol.messages import Command, Identity, TaskReport
from lifecycle_app.node_protocol.session import Closed, CloseReason, Event, NodeSession, SessionState
from lifecycle_app.states import StorageProtocol
from tasks_app.databases.transactions import UNAVAILABLE_ERRORS
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.errors import FailedPrecondition, PermissionDenied, Unauthenticated

if TYPE_CHECKING:
    from lifecycle_app.node_gateway.gateway import NodeGateway

T = TypeVar("T")

_INBOX_MAX = 2  # chunks waiting to be read, each at most one message; beyond it the transport waits

REPLACED = CloseReason.REPLACED, "replaced by a newer connection from the same storage node"
_DATABASE_UNAVAILABLE = CloseReason.TRY_LATER, "the database is not responding"
_NOT_READING = CloseReason.TIMEOUT, "the storage node is not reading its messages"


class Transport(Protocol):
    """What TCP and WebSocket have in common. Everything is called in the event loop of the connection."""

    peer: str

    async def send(self, data: bytes) -> None:
        """Raises OSError if the peer has disconnected or does not read the data in time."""

    async def close(self, reason: CloseReason | None, detail: str) -> None:
        """May be called more than once."""


class NodeConnection:
    """One connection of a storage node, over either transport.

    `principal` authenticated the transport. If it is None, the identity frame authenticates the node.
    `whole_messages` is true for a WebSocket, where each chunk of data must consist of whole frames.
    """

    def __init__(
        self, gateway: NodeGateway, transport: Transport, *, principal: Principal | None, whole_messages: bool
    ) -> None:
        self._gateway = gateway
        self._transport = transport
        self._principal = principal
        self.peer = transport.peer
        self.namespace_id = None if principal is None else principal.namespace_id
        self._application_id: str | None = None
        self._session = NodeSession(
            site_name=gateway.owner.node_id, now=time.monotonic(), whole_messages=whole_messages
        )
        self._inbox: asyncio.Queue[bytes | None] = asyncio.Queue(_INBOX_MAX)
        self._loop = asyncio.get_running_loop()
        self._sending = asyncio.Lock()
        self.has_unsent_commands = False
        self._close_event: Closed | None = None
        self._has_run_ended = False
        self.is_closing = False
        self._tasks: set[asyncio.Task[None]] = set()
        self.connected: Connected | None = None

    async def feed(self, data: bytes | None) -> None:
        """Queues received bytes; None means a disconnect. Waits while the queue of an open connection is full."""
        if not self._has_run_ended:
            await self._inbox.put(data)

    @property
    def protocol(self) -> StorageProtocol | None:
        return self._session.protocol

    def deliver(self, commands: Sequence[Command]) -> None:
        """Sends commands. The caller has already recorded in the database that this connection sends them."""
        self.has_unsent_commands = True
        self._spawn_threadsafe(lambda: self._send_commands(commands))

    def close(self, reason: CloseReason, detail: str) -> None:
        self.is_closing = True
        self._spawn_threadsafe(lambda: self._end(reason, detail))

    def _spawn_threadsafe(self, act: Callable[[], Coroutine[Any, Any, None]]) -> None:
        def begin() -> None:
            task = self._loop.create_task(act())
            self._tasks.add(task)  # the event loop keeps only weak references to tasks
            task.add_done_callback(self._tasks.discard)

        with contextlib.suppress(RuntimeError):  # the loop is closed: the connection went with it
            self._loop.call_soon_threadsafe(begin)

    async def run(self) -> None:
        try:
            await self._flush()
            while self._session.state is not SessionState.CLOSED:
                events = await self._next_events()
                if events is None:
                    break
                waiting = deque(events)
                while waiting:
                    follow_ups = await self._handle_event(waiting.popleft())
                    waiting.extendleft(reversed(follow_ups))
                    await self._flush()
        except OSError:
            self._close_event = self._close_event or Closed(*_NOT_READING)
        except Exception as error:
            # A bug on this side. Nothing was committed or acknowledged, and the node may reconnect.
            telemetry.loop_failed("connection", error)
            self._close_event = Closed(CloseReason.TRY_LATER, "internal error")
        finally:
            await self._finish()

    async def _next_events(self) -> list[Event] | None:
        deadline = self._session.deadline
        try:
            async with asyncio.timeout(None if deadline is None else deadline - time.monotonic()):
                data = await self._inbox.get()
        except TimeoutError:
            return self._session.tick(now=time.monotonic())
        if data is None:
            return None
        events = self._session.receive(data)
        self._gateway.set_buffered(self, self._session.buffered)
        return events

    async def _handle_event(self, event: Event) -> list[Event]:
        match event:
            case Identity():
                return await self._identify(event)
            case StorageProtocol() if self.connected:
                return await self._negotiated(self.connected, event)
            case TaskReport() if self.connected:
                await self._reported(self.connected, event)
            case FrameType():
                telemetry.legacy_message_ignored(self._name, int(event))
            case Closed():
                self._close_event = event
        return []

    async def _identify(self, identity: Identity) -> list[Event]:
        name, token, owner = identity.name, identity.token, self._gateway.owner
        try:
            principal = self._principal
            if principal is None:
                principal = await self._run(partial(storage_nodes.authenticate_node, token))
            self._application_id = principal.application_id
            connected = await self._run(partial(storage_nodes.connect, principal, name, token=token, owner=owner))
        except Unauthenticated:
            return self._session.close(CloseReason.UNAUTHENTICATED, "the credential is not valid")
        except PermissionDenied:
            return self._session.close(
                CloseReason.FORBIDDEN, "the credential is not allowed to connect as this storage node"
            )
        except FailedPrecondition as refusal:
            return self._session.close(CloseReason.FORBIDDEN, refusal.message)
        except UNAVAILABLE_ERRORS:
            return self._session.close(*_DATABASE_UNAVAILABLE)
        self.connected = connected
        telemetry.node_identified(connected.name, self.peer)
        self._gateway.register(connected, self)
        return self._session.accept(now=time.monotonic())

    async def _negotiated(self, connected: Connected, protocol: StorageProtocol) -> list[Event]:
        try:
            is_current_connection = await self._run(lambda: storage_nodes.negotiated(connected, protocol))
        except UNAVAILABLE_ERRORS:
            return self._session.close(*_DATABASE_UNAVAILABLE)
        if not is_current_connection:
            return self._session.close(*REPLACED)
        telemetry.node_negotiated(connected.name, protocol)
        wakeups.DELIVER.set()
        return []

    async def _reported(self, connected: Connected, report: TaskReport) -> None:
        """Applies a report, then acknowledges it. One that was not committed gets no answer and is sent again."""
        result = await self._run(lambda: reporting.apply_report(connected, report))
        telemetry.REPORTS.labels(result=result or "NOT_COMMITTED").inc()
        if result is not None and report.report_id is not None:
            self._session.acknowledge(report_id=report.report_id, result=result)

    async def _send_commands(self, commands: Sequence[Command]) -> None:
        if self.protocol is not None:
            for command in commands:
                self._session.command(command)
                telemetry.COMMANDS.labels(action=command.action).inc()
            try:
                await self._flush()
            except OSError:
                await self._end(*_NOT_READING)
        self.has_unsent_commands = False
        if len(commands) >= DELIVERY_BATCH:
            wakeups.DELIVER.set()

    async def _end(self, reason: CloseReason, detail: str) -> None:
        if self._session.close(reason, detail):  # It returns no event if the session was closed already.
            self._close_event = Closed(reason, detail)
        await self._transport.close(reason, detail)
        if self._inbox.empty():
            self._inbox.put_nowait(None)

    async def _flush(self) -> None:
        async with self._sending:
            if data := self._session.take_output():
                await self._transport.send(data)

    async def _finish(self) -> None:
        self._has_run_ended = True
        self._gateway.set_buffered(self, 0)
        while not self._inbox.empty():
            self._inbox.get_nowait()  # unblocks `feed`, because the inbox is no longer read
        closed = self._close_event
        reason, detail = (None, "the storage node disconnected") if closed is None else (closed.reason, closed.detail)
        # `close` requires a reason even if the node has simply left. PROTOCOL only goes into the discarded event.
        self._session.close(reason or CloseReason.PROTOCOL, detail)
        await self._transport.close(reason, detail)
        telemetry.node_closed(self._name, self.peer, reason, detail)
        if connected := self.connected:
            self._gateway.unregister(connected, self)
            try:
                await self._run(lambda: storage_nodes.disconnected(connected))
            except UNAVAILABLE_ERRORS as error:
                # The gateway's periodic check records the disconnect once the database is back.
                telemetry.loop_failed("disconnect", error)

    async def _run(self, work: Callable[[], T]) -> T:
        return await self._gateway.pool.run(work, key=self._application_id)

    @property
    def _name(self) -> str | None:
        return None if self.connected is None else self.connected.name
