"""Builds a node from the settings: what each role (api, workers, nodes, maintenance, admin) adds to it.

`maintenance.py` describes the loops, such as `counting` and `folding`.
"""

import asyncio
from collections.abc import Mapping, Sequence
from typing import Any

from django.conf import settings
from django.db import connections

from lifecycle_app.consumers import storage_node_socket
from lifecycle_app.domain.ownership import Owner
from lifecycle_app.limits import NODE_CONNECTIONS_MAX, NODE_MESSAGE_BYTES_MAX
from lifecycle_app.node_part import LifecyclePart
from orbit_project.event_protocol import EVENTS_PATH
from orbit_project.serving import outboxes as outbox_relay
from orbit_project.serving import server_limits
from orbit_project.serving.admission import Throttle
from orbit_project.serving.front.long_poll_changes import changed
from orbit_project.serving.listener import Listener, should_listen
from orbit_project.serving.maintenance import (
    COUNTING_STOP_SECONDS,
    FOLDING_STOP_SECONDS,
    bookmarking,
    counting,
    folding,
    loops,
    naming,
    ranking,
)
from orbit_project.serving.node import Node, Part, new_api_pool
from orbit_project.serving.processes import metrics
from orbit_project.serving.server_limits import connections_allowed
from orbit_project.serving.sockets.daphne_server import AsgiApplication
from orbit_project.serving.subscriptions.consumer import EventConsumer
from orbit_project.serving.subscriptions.subscribers import Subscribers
from tasks_app import limits
from tasks_app.databases.backend import backend_of
from tasks_app.databases.transactions import DATABASE
from tasks_app.domain.core.claims import index_bookmarks
from tasks_app.domain.tenants.credentials import owner_of
from tasks_app.runtime.overload import Load
from tasks_app.runtime.periodic import Loop, stop_all
from workers_app.consumers import WorkerConsumer
from workers_app.hint_relay import HintRelay
from workers_app.hub import WorkersHub

ROLES = ("api", "workers", "nodes", "maintenance", "admin")
WORKERS_PATH, NODES_PATH = "/v1/workers/connect", "/v1/nodes/connect"
MESSAGE_BYTES_MAX = {
    WORKERS_PATH: limits.FRAME_BYTES_MAX,
    NODES_PATH: NODE_MESSAGE_BYTES_MAX,
    EVENTS_PATH: limits.FRAME_BYTES_MAX,
}
CLOSE_NOT_FOUND = 4404
MAINTENANCE_STOP_SECONDS = 1.0


class LoopsPart:
    """A part that starts and stops some periodic jobs. It runs no attempts, so a drain never waits for it."""

    is_drained = True
    attempts_running = 0

    def __init__(self, name: str, loops: Sequence[Loop], *, stop_seconds: float = MAINTENANCE_STOP_SECONDS) -> None:
        self.name = name
        self._loops = loops
        self._stop_seconds = stop_seconds

    async def start(self) -> None:
        for loop in self._loops:
            loop.start()

    def begin_drain(self) -> None:
        """Does nothing. Leases still expire during a drain, and no other node may be left to sweep them."""

    async def stop(self) -> None:
        await asyncio.to_thread(stop_all, self._loops, wait_seconds=self._stop_seconds)


def parse_roles(text: str) -> tuple[str, ...]:
    names = {part.strip() for part in text.split(",")} - {""}
    if unknown := names - set(ROLES):
        raise ValueError(f"unknown role {min(unknown)}; the roles are {', '.join(ROLES)}")
    if not names:
        raise ValueError(f"at least one role is needed: {', '.join(ROLES)}")
    return tuple(role for role in ROLES if role in names)


def compose(roles: Sequence[str], *, is_multiprocess: bool) -> Node:
    configuration = settings.ORBIT
    load = Load()
    # `relay` passes hints from threads to the event loop. It is unrelated to `outbox_relay`, which sends entries.
    relay, throttle = HintRelay(), Throttle(load)
    consumers: dict[str, AsgiApplication] = {}
    address = configuration.node_addr
    hub = None
    if "workers" in roles:
        hub = WorkersHub(node_id=configuration.node_id, relay=relay, admit_claim=throttle.admit_claim, load=load)

    # Every node has this part. It records the node's heartbeat, and serves storage nodes if the roles say so.
    lifecycle = LifecyclePart(
        owner=Owner(configuration.node_id),
        roles=roles,
        node_address=None if address is None else (address.host, address.port),
        shares_address=is_multiprocess,
        connections_max=connections_allowed(NODE_CONNECTIONS_MAX, others=server_limits.CONNECTIONS_MAX),
        load=load,
        count_workers=lambda: 0 if hub is None else hub.connection_count,
    )
    # Parts stop in reverse order. The metrics part is first, so that its last counts include the work of all others.
    parts: list[Part] = [_metrics_part(load), lifecycle]
    if should_listen(configuration):  # for PostgreSQL's notifications
        parts.append(Listener(lifecycle.owner.incarnation, relay.pace))
    parts += _parts_for_database(lifecycle.owner.incarnation, load)

    api_pool = new_api_pool(configuration, load)
    if "api" in roles:
        subscribers = Subscribers(api_pool, relay, throttle)
        consumers[EVENTS_PATH] = EventConsumer.as_asgi(subscribers=subscribers)
        parts.append(subscribers)
    if "nodes" in roles:
        consumers[NODES_PATH] = storage_node_socket
    if hub is not None:
        consumers[WORKERS_PATH] = WorkerConsumer.as_asgi(hub=hub)
        relay.subscribe(index_bookmarks.note_hint)
        parts.append(hub)
    if "maintenance" in roles:
        parts.append(LoopsPart("maintenance", [*loops(load), *outbox_relay.loops(load)]))

    return Node(
        configuration,
        roles=roles,
        parts=parts,
        websocket_application=_route_by_path(consumers),
        websocket_paths={path.encode(): MESSAGE_BYTES_MAX[path] for path in consumers},
        changed=changed,
        owner_of=owner_of,
        relay=relay,
        throttle=throttle,
        api_pool=api_pool,
    )


def _metrics_part(load: Load) -> LoopsPart:
    # `counting` stores the throughput counts, and `naming` looks up the queue and handler names for the metrics.
    metrics_loops = [counting(load), naming(load)]
    if settings.METRICS_ARE_SHARED:
        metrics_loops.append(metrics.storing(load))
    return LoopsPart("figures", metrics_loops, stop_seconds=COUNTING_STOP_SECONDS)


def _parts_for_database(incarnation: str, load: Load) -> list[Part]:
    parts: list[Part] = []
    dialect = backend_of(connections[DATABASE]).dialect
    if not dialect.has_single_writer:  # These loops spare concurrent writers the lock on a queue's row.
        count_parts_loop = folding(incarnation, load)
        key_ranks_loop = ranking(load)
        both_loops = [count_parts_loop, key_ranks_loop]
        parts.append(LoopsPart(count_parts_loop.name, both_loops, stop_seconds=FOLDING_STOP_SECONDS))
    if dialect.needs_bookmarks:  # Index scans must skip PostgreSQL's dead rows.
        parts.append(LoopsPart("bookmarks", [bookmarking(load)]))
    return parts


def _route_by_path(consumers: Mapping[str, AsgiApplication]) -> AsgiApplication:
    async def websocket_application(scope: dict[str, Any], receive: Any, send: Any) -> None:
        if scope["path"] in consumers:
            await consumers[scope["path"]](scope, receive, send)
        else:
            await receive()  # the connect message
            await send({"type": "websocket.close", "code": CLOSE_NOT_FOUND})

    return websocket_application
