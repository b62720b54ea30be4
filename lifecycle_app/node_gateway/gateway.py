"""Serves this process's connections of storage nodes, over TCP and WebSocket, and sends them commands.

Any server can commit a command, so a thread polls for them twice a second, and at once after a local commit. It also
closes the connections that were replaced or have lost their credential.

The transport passes received bytes to a connection's `feed`. The connection's own task, `run`, gives them to a
`NodeSession` and handles its events in turn. So the next frame is read only after the previous report was committed and
acknowledged.
"""

import asyncio
import contextlib
import threading
import time
from collections import defaultdict, deque
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from typing import Any, ClassVar, Protocol, TypeVar

from django.db import close_old_connections

from lifecycle_app import limits, telemetry, wakeups
from lifecycle_app.domain import delivery, reporting, storage_nodes
from lifecycle_app.domain.ownership import Owner
from lifecycle_app.domain.storage_nodes import Connected
from lifecycle_app.limits import DELIVERY_BATCH
from lifecycle_app.node_protocol.messages import Command, FrameType, Identity, TaskReport
from lifecycle_app.node_protocol.session import Closed, CloseReason, Event, NodeSession, SessionState
from lifecycle_app.startup import StartOrder
from lifecycle_app.states import StorageProtocol
from tasks_app.databases.transactions import UNAVAILABLE_ERRORS
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.errors import FailedPrecondition, PermissionDenied, Unauthenticated
from tasks_app.runtime import watchdog
from tasks_app.runtime.overload import UNLOADED, Load, Use
from tasks_app.runtime.threads import BoundedPool

CHECK_SECONDS = 1.0  # between two checks for replaced connections and revoked credentials
POOL_THREADS = 4
TOO_MANY = "too many connections"

T = TypeVar("T")

_INBOX_MAX = 2  # chunks waiting to be read, each at most one message; beyond it the transport waits

REPLACED = CloseReason.REPLACED, "replaced by a newer connection from the same storage node"
_DATABASE_UNAVAILABLE = CloseReason.TRY_LATER, "the database is not responding"
_NOT_READING = CloseReason.TIMEOUT, "the storage node is not reading its messages"


class NodeGateway:
    """Admits connections, and sends commands to the *identified* ones, whose storage node has authenticated.

    `order` allows connections once the startup's recovery was tried, and commands once it has succeeded.
    """

    current: ClassVar[NodeGateway | None] = None  # the open one, which WebSocket connections go to

    def __init__(self, owner: Owner, order: StartOrder, connections_max: int, load: Load = UNLOADED) -> None:
        self._load = load
        self.owner = owner
        self.order = order
        # Each connection has at most one job in this pool. The queue is longer than that requires, because the pool
        # lets one application fill only part of it.
        self.pool = BoundedPool(
            "orbit-nodes",
            threads=POOL_THREADS,
            waiting_max=2 * limits.NODE_CONNECTIONS_MAX,
            billed_as=Use.REQUESTS,
            load=load,
        )
        self.connections_max = min(limits.NODE_CONNECTIONS_MAX, connections_max)
        self._lock = threading.Lock()
        self._open: dict[NodeConnection, None] = {}  # oldest first
        self._identified: dict[str, tuple[Connected, NodeConnection]] = {}  # by storage node ID
        self._buffered: dict[NodeConnection, int] = {}  # the bytes of each connection's incomplete frame
        self._held_bytes = 0  # the sum of `_buffered`
        # The first connection sets this. Until then, the delivery thread has nothing to send or to clean up.
        self._delivery_needed = threading.Event()
        self._stopping = threading.Event()

    def open(self) -> None:
        self.order.connections_begin()
        threading.Thread(target=self._deliver_until_stopped, name="orbit-deliver", daemon=True).start()
        NodeGateway.current = self

    def close(self) -> None:
        NodeGateway.current = None
        self._stopping.set()
        self._delivery_needed.set()
        wakeups.DELIVER.set()
        for connection in self.identified().values():
            connection.close(CloseReason.RESTART, "the node is restarting")

    def admit(self, connection: NodeConnection) -> bool:
        """Whether another connection may be opened. If so, the caller must call `ended` later.

        At the limit, neither anonymous clients nor one namespace may lock other storage nodes out:

        - If a connection has not authenticated yet, the oldest such connection is closed to make room.
        - Otherwise the namespace with the most connections must give one up. If the new connection is known to belong
          to that namespace, it is rejected now. If not, it is admitted, and `register` makes room later.
        """
        with self._lock:
            excess = len(self._open) - self.connections_max
            if excess >= 0:  # Connections that are being closed still count.
                anonymous = self._oldest_unauthenticated()
                # A closed connection keeps its file descriptor briefly, and a flood must not use up the spare ones.
                too_many_closing = excess >= limits.CLOSING_CONNECTIONS_MAX
                if too_many_closing or (anonymous is None and self._would_be_largest(connection.namespace_id)):
                    telemetry.node_closed(None, connection.peer, CloseReason.TRY_LATER, TOO_MANY)
                    return False
                if anonymous is not None:
                    anonymous.close(CloseReason.TRY_LATER, "closed to make room for a newer connection")
            self._open[connection] = None
            self._delivery_needed.set()
            return True

    def _oldest_unauthenticated(self) -> NodeConnection | None:
        for connection in self._open:
            if connection.connected is None and not connection.is_closing:
                return connection
        return None

    def _by_namespace(self) -> dict[str, list[NodeConnection]]:
        groups: dict[str, list[NodeConnection]] = defaultdict(list)
        for connection in self._open:
            if connection.connected is not None and not connection.is_closing:
                groups[connection.connected.namespace_id].append(connection)
        return groups

    def _would_be_largest(self, namespace_id: str | None) -> bool:
        """Whether the namespace would have the most connections if it got one more.

        `namespace_id` is None for a TCP connection, whose storage node has yet to authenticate.
        """
        groups = self._by_namespace()
        return namespace_id is not None and len(groups[namespace_id]) + 1 >= max(map(len, groups.values()))

    def ended(self, connection: NodeConnection) -> None:
        with self._lock:
            self._open.pop(connection, None)

    def register(self, connected: Connected, connection: NodeConnection) -> None:
        """Records an authenticated connection, and closes an older one of the same storage node."""
        with self._lock:
            if older := self._identified.get(connected.storage_node_id):
                _connected, older_connection = older
                older_connection.close(*REPLACED)
            self._identified[connected.storage_node_id] = connected, connection
            self._close_one_if_over_limit(connection)

    def _close_one_if_over_limit(self, newcomer: NodeConnection) -> None:
        """Closes the newest connection of the namespace that has the most, and `newcomer` in a tie. The caller holds
        the lock.
        """
        groups = list(self._by_namespace().values())
        if sum(map(len, groups)) > self.connections_max:
            largest_size = max(map(len, groups))
            candidates = [group[-1] for group in groups if len(group) == largest_size]
            to_close = newcomer if newcomer in candidates else candidates[0]
            to_close.close(CloseReason.TRY_LATER, TOO_MANY)

    def unregister(self, connected: Connected, connection: NodeConnection) -> None:
        with self._lock:
            if self._identified.get(connected.storage_node_id) == (connected, connection):
                del self._identified[connected.storage_node_id]

    def set_buffered(self, connection: NodeConnection, count: int) -> None:
        """Records how many bytes of an incomplete frame the connection has buffered.

        If the total exceeds the limit, the connection with the most is closed. A legitimate frame completes quickly.
        """
        with self._lock:
            self._held_bytes += count - self._buffered.pop(connection, 0)
            if count:
                self._buffered[connection] = count
            if self._held_bytes <= limits.PARTIAL_FRAMES_BYTES_MAX:
                return
            largest = max(self._buffered, key=self._buffered.__getitem__)
            self._held_bytes -= self._buffered.pop(largest)
        largest.close(CloseReason.TRY_LATER, "too much data is buffered in incomplete frames")

    def identified(self) -> dict[Connected, NodeConnection]:
        with self._lock:
            return dict(self._identified.values())

    def _deliver_until_stopped(self) -> None:
        self._delivery_needed.wait()
        checked_at = 0.0
        while not self._stopping.is_set():
            # Each new connection sets DELIVER, and each round covers all connections, so many reconnects cause much
            # work. Under overload, DELIVER is therefore ignored.
            wakeup = self._stopping if self._load.is_heavy else wakeups.DELIVER
            wakeup.wait(limits.DELIVERY_SCAN_SECONDS)
            wakeups.DELIVER.clear()
            if self._stopping.is_set():
                return
            try:
                with watchdog.watched():
                    close_old_connections()
                    if time.monotonic() - checked_at >= CHECK_SECONDS:
                        checked_at = time.monotonic()
                        self._close_invalid()
                    self.deliver_once()
            except Exception as error:
                # The database may be unreachable for hours, and this loop must still be running when it returns.
                telemetry.loop_failed("deliver", error)
                self._stopping.wait(limits.DELIVERY_SCAN_SECONDS)

    def deliver_once(self) -> None:
        ready = {}
        for connected, connection in self.identified().items():
            if connection.protocol and not connection.has_unsent_commands:
                ready[connected] = connection
        if not ready or not self.order.may_dispatch:
            return
        delivery.assign_waiting({connected.namespace_id for connected in ready})
        for connected in delivery.with_work(ready):
            protocol = ready[connected].protocol
            if protocol is None:
                continue
            commands = delivery.take_commands(connected, protocol)
            if commands:
                ready[connected].deliver(commands)

    def _close_invalid(self) -> None:
        connections = self.identified()
        storage_nodes.clear_stale_connections(self.owner, connections)
        if not connections:
            return
        replaced = storage_nodes.replaced(connections)
        for connected in replaced:
            connections[connected].close(*REPLACED)
        for connected in storage_nodes.without_credential(connections) - replaced:
            connections[connected].close(CloseReason.UNAUTHENTICATED, "the credential was revoked or expired")


class Transport(Protocol):
    """What TCP and WebSocket have in common. Everything is called in the event loop of the connection."""

    peer: str

    async def send(self, data: bytes) -> None:
        """Raises OSError if the peer has disconnected or does not read the data in time."""

    async def close(self, reason: CloseReason | None, detail: str) -> None:
        """May be called more than once."""


class NodeConnection:
    """One storage node's connection.

    If `principal` is None, the identity frame authenticates the node. `whole_messages` is true for a WebSocket, where
    each chunk of data must consist of whole frames.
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
        """Queues received data for `run`, or None after a disconnect. Waits while the inbox is full."""
        if not self._has_run_ended:
            await self._inbox.put(data)

    @property
    def protocol(self) -> StorageProtocol | None:
        return self._session.protocol

    def deliver(self, commands: Sequence[Command]) -> None:
        """Sends commands, from any thread. The caller has recorded in the database that this connection sends them."""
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
            case FrameType():  # a frame that Orbit does not parse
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
        """Applies a report. One that was not committed gets no answer, so the storage node sends it again."""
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
        if len(commands) >= DELIVERY_BATCH:  # There may be more.
            wakeups.DELIVER.set()

    async def _end(self, reason: CloseReason, detail: str) -> None:
        if self._session.close(reason, detail):  # It returns no event if the session was closed already.
            self._close_event = Closed(reason, detail)
        await self._transport.close(reason, detail)
        if self._inbox.empty():
            self._inbox.put_nowait(None)  # wakes `run`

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
