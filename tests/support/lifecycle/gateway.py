"""Runs the gateway for storage nodes in the test's process."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import threading
from typing import Any

from lifecycle_app.domain.ownership import Owner
from lifecycle_app.models import StorageNode
from lifecycle_app.node_gateway.gateway import NodeGateway
from lifecycle_app.node_part import LifecyclePart
from tests.lifecycle_app.peers import Peer
from tests.lifecycle_app.site import Site, new_id
from tests.support.waiting import eventually


class RunningPart(LifecyclePart):
    """The lifecycle's part of the site's Orbit node, restarted in this process on an event loop of its own."""

    gateway: NodeGateway

    def __init__(self, site: Site) -> None:
        site.owner = Owner(site.owner.node_id, new_id())
        super().__init__(owner=site.owner, roles=("nodes", "maintenance"), node_address=("127.0.0.1", 0))
        self._token = site.tenant.token
        self._runner = asyncio.Runner(loop_factory=asyncio.new_event_loop)
        self._loop = self._runner.get_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)

    def __enter__(self) -> RunningPart:
        self._thread.start()
        asyncio.run_coroutine_threadsafe(self.start(), self._loop).result(30)
        return self

    def __exit__(self, *unused: object) -> None:
        asyncio.run_coroutine_threadsafe(self.stop(), self._loop).result(30)
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(10)
        self._runner.close()

    def stranger(self) -> socket.socket:
        return socket.create_connection(self.address, timeout=10)

    def node(self, name: str = "node-1", **more: Any) -> Peer:
        """A storage node that has not connected yet."""
        return Peer(name=name, port=self.address[1], **{"token": self._token, **more})

    def negotiated(self, name: str = "node-1", **more: Any) -> Peer:
        node = self.node(name, **more).join()
        eventually(lambda: protocol_of(name) == ("V2" if node.speaks_v2 else "LEGACY"))
        return node


def protocol_of(name: str) -> str | None:
    """Of a storage node that is connected."""
    return StorageNode.objects.filter(name=name).exclude(connection_id=None).values_list("protocol", flat=True).first()


def read_to_the_end(peer: socket.socket) -> None:
    with contextlib.suppress(ConnectionResetError):
        while peer.recv(4096):
            continue
