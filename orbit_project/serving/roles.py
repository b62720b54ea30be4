"""Builds a node from the settings: what each role (api, workers, nodes, maintenance, admin) adds to it."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Collection, Sequence
from typing import Any

from django.conf import settings
from django.core.wsgi import get_wsgi_application

from lifecycle_app.consumers import storage_node_socket
from lifecycle_app.domain.ownership import Owner
from lifecycle_app.limits import NODE_CONNECTIONS_MAX, NODE_MESSAGE_BYTES_MAX
from lifecycle_app.node_part import LifecyclePart
from orbit_project import outboxes
from orbit_project.serving import process_figures, server_limits
from orbit_project.serving.daphne_server import AsgiApplication
from orbit_project.serving.file_descriptors import connections_allowed
from orbit_project.serving.handover import Receiver
from orbit_project.serving.long_poll_changes import changed
from orbit_project.serving.node import Node, NodeOptions, Part
from orbit_project.serving.throttle import Throttle
from tasks_app import ids
from tasks_app.domain.tenants.credentials import application_of
from tasks_app.instants import process_now_us
from tasks_app.periodic import Loop
from workers_app.consumers import WorkerConsumer
from workers_app.hint_relay import HintRelay
from workers_app.hub import WorkersHub
from workers_app.maintenance import Maintenance, counting, loops

WORKERS_PATH, NODES_PATH = "/v1/workers/connect", "/v1/nodes/connect"
CLOSE_NOT_FOUND = 4404
MAINTENANCE_STOP_SECONDS = 1.0


class LoopsPart:
    """Periodic work, in threads of its own. It goes on through a drain: what time does to tasks does not wait."""

    is_drained = True
    attempts_running = 0

    def __init__(self, name: str, loops: Sequence[Loop]) -> None:
        self.name = name
        self._maintenance = Maintenance(loops)

    async def start(self) -> None:
        self._maintenance.start()

    def begin_drain(self) -> None:
        """Nothing: other nodes may be gone already."""

    async def stop(self) -> None:
        self._maintenance.ask_to_stop()
        await asyncio.to_thread(self._maintenance.stop, wait_seconds=MAINTENANCE_STOP_SECONDS)


def compose(
    *,
    door: socket.socket | Receiver,
    roles: Collection[str],
    drain_timeout_seconds: float,
    on_ready: Callable[[str], None],
) -> Node:
    """The node that `settings.ORBIT` describes. `door`: see `NodeOptions`."""
    configuration = settings.ORBIT
    relay, throttle = HintRelay(), Throttle()
    consumers: dict[str, AsgiApplication] = {}  # of WebSockets, by path
    figures = [counting(), *([process_figures.storing()] if settings.METRICS_ARE_SHARED else [])]
    parts: list[Part] = [_lifecycle(roles, is_one_of_several=isinstance(door, Receiver)), LoopsPart("figures", figures)]
    if "nodes" in roles:
        consumers[NODES_PATH] = storage_node_socket
    if "workers" in roles:
        hub = WorkersHub(node_id=configuration.node_id, relay=relay, admit_claim=throttle.admit_claim)
        consumers[WORKERS_PATH] = WorkerConsumer.as_asgi(hub=hub)
        parts.append(hub)
    if "maintenance" in roles:
        parts.append(LoopsPart("maintenance", [*loops(), *outboxes.loops()]))

    async def websocket_application(scope: dict[str, Any], receive: Any, send: Any) -> None:
        if scope["path"] in consumers:
            await consumers[scope["path"]](scope, receive, send)
        else:
            await receive()
            await send({"type": "websocket.close", "code": CLOSE_NOT_FOUND})

    return Node(
        NodeOptions(
            node_id=configuration.node_id,
            door=door,
            roles=roles,
            drain_timeout_seconds=drain_timeout_seconds,
            api_pool_threads=configuration.api_pool,
            silence_seconds=configuration.silence_timeout_ms / 1000,
            database=str(configuration.database_url),
            trusted_proxies=configuration.trusted_proxies,
            websocket_paths=list(consumers),
            message_bytes_max={NODES_PATH: NODE_MESSAGE_BYTES_MAX},
        ),
        wsgi_application=get_wsgi_application(),
        websocket_application=websocket_application,
        changed=changed,
        application_of=application_of,
        relay=relay,
        throttle=throttle,
        parts=parts,
        on_ready=on_ready,
    )


def _lifecycle(roles: Collection[str], *, is_one_of_several: bool) -> LifecyclePart:
    address = settings.ORBIT.node_addr
    return LifecyclePart(
        owner=Owner(settings.ORBIT.node_id, ids.new_id(process_now_us())),
        roles=roles,
        node_address=None if address is None or "nodes" not in roles else (address.host, address.port),
        shares_address=is_one_of_several,
        connections_max=connections_allowed(NODE_CONNECTIONS_MAX, beside=server_limits.CONNECTIONS_MAX),
    )


def bind(host: str, port: int) -> socket.socket:
    """A socket bound to the address; port 0 takes a free one. Raises OSError if the address cannot be had."""
    choices: Sequence[Any] = socket.getaddrinfo(host or None, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    family, kind, protocol, _, address = choices[0]
    bound = socket.socket(family, kind, protocol)
    try:
        bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        bound.bind(address)
    except OSError:
        bound.close()
        raise
    return bound
