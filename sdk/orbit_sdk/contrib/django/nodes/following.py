"""Lets a worker and its background jobs follow the project's nodes as they start, stop and move."""

import math
import time
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

from django.db import Error as DatabaseError
from django.db import connections

from orbit_sdk.contrib.django.nodes.discovery import HEARTBEAT_SECONDS, NodeTransport, known_url, node_urls
from orbit_sdk.contrib.django.nodes.options import NodeOptions, node_options
from orbit_sdk.encoding.wire import Request, Response
from orbit_sdk.errors import ConnectionLost


def node_finder(options: Mapping[str, Any]) -> Callable[[], list[str]] | None:
    """The value for `Worker.find_nodes`, given a backend's OPTIONS. None if the node's URL is fixed."""
    node = node_options(options)
    return None if node is None or known_url(node) else partial(_running_nodes, node)


def following_transport(options: Mapping[str, Any]) -> NodeTransport | None:
    """The transport for background jobs, given a backend's OPTIONS. None if the node's URL is fixed."""
    node = node_options(options)
    return None if node is None or known_url(node) else _FollowingTransport(node)


class _FollowingTransport(NodeTransport):
    """Reads the addresses once per heartbeat and after a failure, instead of for each request."""

    def __init__(self, node: NodeOptions) -> None:
        super().__init__(node)
        self._known: list[str] = []
        self._read_at = -math.inf

    def send(self, request: Request, *, timeout: float) -> Response:
        try:
            return super().send(request, timeout=timeout)
        except ConnectionLost:
            self._read_at = -math.inf
            raise

    def urls(self) -> list[str]:
        if time.monotonic() - self._read_at > HEARTBEAT_SECONDS:
            try:
                self._known = _running_nodes(self._node)
            except ConnectionLost:
                if not self._known:  # Otherwise those are tried: a node can outlast an outage of the database.
                    raise
            self._read_at = time.monotonic()
        return self._known


def _running_nodes(node: NodeOptions) -> list[str]:
    """Read the addresses in another thread, so that the caller keeps no connection. Raises ConnectionLost."""

    def read() -> list[str]:
        try:
            return node_urls(node)
        except DatabaseError as error:
            raise ConnectionLost(f"the nodes' addresses cannot be read from the project's database: {error}") from error
        finally:
            connections.close_all()

    with ThreadPoolExecutor(1, "orbit-node-lookup") as thread:
        return thread.submit(read).result()
