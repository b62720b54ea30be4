"""Starts and stops the lifecycle app's part of a server process."""

import asyncio
from collections.abc import Callable, Collection

from lifecycle_app.domain.ownership import Owner
from lifecycle_app.limits import NODE_CONNECTIONS_MAX
from lifecycle_app.maintenance import NODES, LifecycleMaintenance, set_owner
from lifecycle_app.node_gateway.gateway import NodeGateway
from lifecycle_app.node_gateway.tcp import TcpNodeServer
from lifecycle_app.startup import StartOrder
from tasks_app.runtime import readiness
from tasks_app.runtime.overload import UNLOADED, Load


class LifecyclePart:
    """`node_address` is where storage nodes connect over TCP, or None for WebSocket only. With `shares_address`, other
    processes of this server listen there too.
    """

    name = "lifecycle"
    is_drained = True  # A drain need not wait for this part.
    attempts_running = 0

    def __init__(
        self,
        *,
        owner: Owner,
        roles: Collection[str],
        node_address: tuple[str, int] | None = None,
        shares_address: bool = False,
        connections_max: int = NODE_CONNECTIONS_MAX,
        load: Load = UNLOADED,
        count_workers: Callable[[], int] = lambda: 0,
    ) -> None:
        self.owner = owner
        self.order = StartOrder()  # keeps storage nodes from connecting before the recovery has been tried
        self.address: tuple[str, int] | None = None
        self._node_address = node_address
        self._shares_address = shares_address
        self._maintenance = LifecycleMaintenance(owner, self.order, roles=roles, load=load, count_workers=count_workers)
        self.gateway = NodeGateway(owner, self.order, connections_max, load) if NODES in roles else None
        self._tcp: TcpNodeServer | None = None

    async def start(self) -> None:
        set_owner(self.owner)
        self.order.bound()
        readiness.register("lifecycle recovery", self.order.problem)
        # The heartbeat is a regular write, so it shows whether the database commits changes.
        readiness.register("changes", self._maintenance.problem)
        await asyncio.to_thread(self._maintenance.recover_first)
        if self.gateway is not None:
            self.gateway.open()
            if self._node_address is not None:
                self._tcp = TcpNodeServer(self.gateway)
                self.address = await self._tcp.listen(*self._node_address, is_shared=self._shares_address)
        self._maintenance.start()

    def begin_drain(self) -> None:
        """Storage nodes keep reporting until shutdown, and then reconnect elsewhere."""

    async def stop(self) -> None:
        if self.gateway is not None:
            self.gateway.close()
        if self._tcp is not None:
            await self._tcp.close()
        await asyncio.to_thread(self._maintenance.stop)
        if self.gateway is not None:
            self.gateway.pool.close(wait_seconds=0)
