"""Keeps the storage nodes that are connected to this process, and delivers commands to them.

One per process. Connections come from TCP and from the Channels consumer; one thread looks twice a second, and whenever
something was committed here, what waits for which of them, whichever process committed it.
"""

from __future__ import annotations

import threading
import time
from collections import defaultdict

from django.db import close_old_connections

from lifecycle_app import limits, telemetry, wakeups
from lifecycle_app.domain import delivery, storage_nodes
from lifecycle_app.domain.ownership import Owner
from lifecycle_app.node_gateway.connection import NodeConnection
from lifecycle_app.node_protocol.session import CloseReason
from lifecycle_app.startup import StartOrder, StartOrderViolation
from tasks_app import overload
from tasks_app.overload import Use
from tasks_app.threads import BoundedPool

STANDING_SECONDS = 1.0
POOL_THREADS = 4
TOO_MANY = "there are too many connections"


class NodeGateway:
    """Start it with `open()`, after recovery was tried; `order` enforces that."""

    def __init__(self, owner: Owner, order: StartOrder, *, connections_max: int = limits.NODE_CONNECTIONS_MAX) -> None:
        self.owner = owner
        self.order = order
        # A connection has at most one unit there at a time.
        self.pool = BoundedPool(
            "orbit-nodes", threads=POOL_THREADS, waiting_max=2 * limits.NODE_CONNECTIONS_MAX, billed_as=Use.REQUESTS
        )
        self._connections_max = connections_max
        self._lock = threading.Lock()
        self._open: dict[NodeConnection, None] = {}  # whoever they are, in the order of their coming
        self._connections: dict[str, NodeConnection] = {}  # by storage node
        self._holdings: dict[NodeConnection, int] = {}  # bytes of frames that are not whole yet
        self._held_bytes = 0
        self._stopping = threading.Event()
        self._thread: threading.Thread | None = None
        order.bound()

    @property
    def _limit(self) -> int:
        return min(limits.NODE_CONNECTIONS_MAX, self._connections_max)

    def open(self) -> None:
        """Connections may come from now on. Raises StartOrderViolation before recovery was tried."""
        self.order.connections_begin()
        self._thread = threading.Thread(target=self._deliver_until_stopped, name="orbit-deliver", daemon=True)
        self._thread.start()

    def require_open(self) -> None:
        """Raises StartOrderViolation where a connection would come too early."""
        if not self.order.may_connect:
            raise StartOrderViolation("storage nodes connect after recovery")

    def close(self) -> None:
        """Ends delivery and every connection."""
        self._stopping.set()
        wakeups.DELIVER.set()
        for connection in self._all():
            connection.close(CloseReason.RESTART, "the node restarts")

    # -- Connections

    def admit(self, connection: NodeConnection) -> bool:
        """Whether one more may be open, over whichever transport; `ended` must follow. The stranger who has been there
        for longest gives way, so that strangers alone can not keep storage nodes out. Where all are known, `joined`
        decides who does, once this one has said who it is; a namespace known to have the most is refused at once."""
        with self._lock:
            beyond = len(self._open) - self._limit
            if beyond >= 0:
                stranger = next((c for c in self._open if c.connected is None and not c.is_ending), None)
                # Who gives way still has a file descriptor for a moment, and a burst must not eat up the reserve.
                if beyond >= limits.ENDING_CONNECTIONS_MAX or (
                    stranger is None and self._has_most(connection.namespace_id)
                ):
                    telemetry.node_closed(None, connection.peer, CloseReason.TRY_LATER, TOO_MANY)
                    return False
                if stranger is not None:
                    stranger.close(CloseReason.TRY_LATER, "made room for a newer connection")
            self._open[connection] = None
            return True

    def _by_namespace(self) -> dict[str, list[NodeConnection]]:
        """Whoever said who it is, oldest first."""
        found: dict[str, list[NodeConnection]] = defaultdict(list)
        for connection in self._open:
            if connection.connected is not None and not connection.is_ending:
                found[connection.connected.namespace_id].append(connection)
        return found

    def _has_most(self, namespace_id: str | None) -> bool:
        """Whether no other would have more connections than this one with one more."""
        nodes = self._by_namespace()
        return namespace_id is not None and len(nodes[namespace_id]) + 1 >= max(map(len, nodes.values()))

    def ended(self, connection: NodeConnection) -> None:
        with self._lock:
            self._open.pop(connection, None)

    def joined(self, connection: NodeConnection) -> None:
        """A connection was authenticated. An older one of the same node in this process ends at once. Beyond the limit
        the newest connection of the namespace that has the most gives way, which may be this one."""
        if connection.connected is None:
            return
        with self._lock:
            older = self._connections.get(connection.connected.storage_node_id)
            self._connections[connection.connected.storage_node_id] = connection
            if older is not None:
                older.close(CloseReason.REPLACED, "a newer connection of this node took its place")
            nodes = list(self._by_namespace().values())
            if sum(map(len, nodes)) > self._limit:
                most = max(map(len, nodes))
                newest = [mine[-1] for mine in nodes if len(mine) == most]
                (connection if connection in newest else newest[0]).close(CloseReason.TRY_LATER, TOO_MANY)

    def left(self, connection: NodeConnection) -> None:
        if connection.connected is None:
            return
        with self._lock:
            node_id = connection.connected.storage_node_id
            if self._connections.get(node_id) is connection:
                del self._connections[node_id]

    def holds(self, connection: NodeConnection, count: int) -> None:
        """A connection holds so many bytes of frames that are not whole. Where that is too much for all of them
        together, the one that holds the most makes room: an honest frame is whole soon."""
        with self._lock:
            self._held_bytes += count - self._holdings.pop(connection, 0)
            if count:
                self._holdings[connection] = count
            if self._held_bytes <= limits.HALF_FRAMES_BYTES_MAX:
                return
            largest = max(self._holdings, key=self._holdings.__getitem__)
            self._held_bytes -= self._holdings.pop(largest)
        largest.close(CloseReason.TRY_LATER, "too much of frames that are not whole is held")

    def _all(self) -> list[NodeConnection]:
        with self._lock:
            return list(self._connections.values())

    # -- Delivery

    def _deliver_until_stopped(self) -> None:
        looked_at = 0.0
        while not self._stopping.is_set():
            # Each look is at all connections, and each new connection asks for one: in overload they share the next.
            (self._stopping if overload.is_heavy else wakeups.DELIVER).wait(limits.DELIVERY_SCAN_SECONDS)
            wakeups.DELIVER.clear()
            if self._stopping.is_set():
                return
            try:
                close_old_connections()
                if time.monotonic() - looked_at >= STANDING_SECONDS:
                    looked_at = time.monotonic()
                    self.end_what_may_not_go_on()
                self.deliver_once()
            except Exception as error:
                # The database may be away for hours: this loop is still there when it comes back.
                telemetry.loop_failed("deliver", error)
                self._stopping.wait(limits.DELIVERY_SCAN_SECONDS)

    def deliver_once(self) -> int:
        """Sends what waits for the nodes connected here; how many commands. Nothing before recovery succeeded."""
        if not self.order.may_dispatch:
            return 0
        ready = {c.connected: c for c in self._all() if c.takes_commands and c.connected is not None}
        if not ready:
            return 0
        delivery.assign_waiting(sorted({connected.namespace_id for connected in ready}))
        sent = 0
        for connected in delivery.with_work(list(ready)):
            commands = delivery.take_commands(connected, ready[connected].protocol)
            if commands:
                ready[connected].deliver(commands)
                sent += len(commands)
        return sent

    def end_what_may_not_go_on(self) -> None:
        """Connections that a newer one elsewhere replaced, those whose credential ended, and those that are none."""
        connections = {c.connected: c for c in self._all() if c.connected is not None}
        storage_nodes.forget_ghosts(self.owner, connections)
        if not connections:
            return
        standing = storage_nodes.standing_of(list(connections))
        for connected, connection in connections.items():
            if connected.connection_id in standing.replaced:
                connection.close(CloseReason.REPLACED, "a newer connection of this node took its place")
            elif connected.connection_id in standing.credential_ended:
                connection.close(CloseReason.UNAUTHENTICATED, "the credential was revoked or expired")


_current: NodeGateway | None = None


def set_current(gateway: NodeGateway | None) -> None:
    """The gateway that WebSocket connections of this process go to."""
    global _current
    _current = gateway


def current() -> NodeGateway | None:
    return _current
