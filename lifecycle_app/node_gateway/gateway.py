"""Tracks this process's connections of storage nodes, over TCP and WebSocket, and sends them commands.

Any server can commit a command, so a thread polls for them twice a second, and at once after a local commit. It also
closes the connections that were replaced or have lost their credential.
"""

import threading
import time
from collections import defaultdict
from typing import ClassVar

from django.db import close_old_connections

from lifecycle_app import limits, telemetry, wakeups
from lifecycle_app.domain import delivery, storage_nodes
from lifecycle_app.domain.ownership import Owner
from lifecycle_app.domain.storage_nodes import Connected
from lifecycle_app.node_gateway.connection import REPLACED, NodeConnection
from lifecycle_app.node_protocol.session import CloseReason
from lifecycle_app.startup import StartOrder
from tasks_app.runtime import watchdog
from tasks_app.runtime.overload import UNLOADED, Load, Use
from tasks_app.runtime.threads import BoundedPool

CHECK_SECONDS = 1.0
POOL_THREADS = 4
TOO_MANY = "too many connections"


class NodeGateway:
    """The storage node connections of this process. A connection is *identified* once its node has authenticated."""

    current: ClassVar[NodeGateway | None] = None  # the open one, which WebSocket connections go to

    def __init__(self, owner: Owner, order: StartOrder, connections_max: int, load: Load = UNLOADED) -> None:
        self._load = load
        self.owner = owner
        self.order = order
        # Each connection has at most one job in this pool at a time.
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
        self._identified: dict[str, tuple[Connected, NodeConnection]] = {}
        self._buffered: dict[NodeConnection, int] = {}
        self._held_bytes = 0
        # The first connection sets this. Until then, the delivery thread has nothing to send or to clean up.
        self._delivery_needed = threading.Event()
        self._stopping = threading.Event()

    def open(self) -> None:
        """Starts delivery and accepts connections. Raises StartOrderViolation before recovery was tried."""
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
            if excess >= 0:  # The limit is reached. Connections that are being closed still count.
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
        """Returns False for None, because a TCP connection's namespace is not known until its node authenticates."""
        groups = self._by_namespace()
        return namespace_id is not None and len(groups[namespace_id]) + 1 >= max(map(len, groups.values()))

    def ended(self, connection: NodeConnection) -> None:
        with self._lock:
            self._open.pop(connection, None)

    def register(self, connected: Connected, connection: NodeConnection) -> None:
        with self._lock:
            if older := self._identified.get(connected.storage_node_id):
                _connected, older_connection = older
                older_connection.close(*REPLACED)
            self._identified[connected.storage_node_id] = connected, connection
            self._close_one_if_over_limit(connection)

    def _close_one_if_over_limit(self, newcomer: NodeConnection) -> None:
        """Closes the newest connection of the namespace that has the most, if there are too many. Hold the lock.

        If several namespaces tie, `newcomer` is closed in preference to an established connection.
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
        """Records how many bytes of incomplete frames a connection has buffered.

        If the total is too high, the connection with the most is closed. A legitimate frame completes quickly.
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
            # Normally the event DELIVER ends the wait early. Each new connection sets it, and each round covers all
            # connections, so many reconnects cause much work. Under overload, only a stop therefore ends the wait.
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
        """Sends pending commands to this process's storage nodes. Does nothing until recovery has succeeded."""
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
