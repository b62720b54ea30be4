"""Lists running servers in the project's database, and sends a process's requests to one of them.

Each `manage.py orbit` keeps its embedded server's address in the table `NodeAddress`. The rows' times come from the
database's clock, so the clocks of the machines need not agree.

The URL is *fixed* if NODE has a URL, or if this process or its parent runs the server. Otherwise the addresses are read
in one of these ways:

- `NodeTransport`, for a backend's client, reads them for every request. A *following* transport caches them instead.
- `ProjectNodes` makes following transports for the clients that the project creates itself.
- `following_transport` makes one for a worker's background jobs, and `node_finder` serves the worker's WebSocket.
"""

import asyncio
import json
import logging
import math
import os
import socket
import threading
import time
from collections.abc import Callable, Generator, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from datetime import timedelta
from functools import lru_cache, partial
from typing import Any
from urllib.parse import urlsplit

from django.apps import apps
from django.db import Error as DatabaseError
from django.db import connections, router
from django.db.models import Expression
from django.db.models.functions import Now
lazy import httpx2

from orbit_sdk.client.driven import adrive, drive
from orbit_sdk.client.transport import AsyncHttpTransport, AsyncTransport, HttpTransport, Transport
from orbit_sdk.contrib.django.server.copies import ProjectGuard
from orbit_sdk.contrib.django.server.options import NodeOptions, advice_to_start, is_loopback, node_options
from orbit_sdk.contrib.django.sharing.pooling import job_connection, release_connections
from orbit_sdk.credentials import Credentials
from orbit_sdk.encoding.wire import Request, Response
from orbit_sdk.errors import ConfigError, ConnectionLost
from orbit_sdk.worker.databases.guard import guard_connections, guard_new_connections, own_statements
lazy from orbit_sdk.contrib.django.sharing.heartbeat_files import ROW_LIFETIME, HeartbeatFile

_log = logging.getLogger("orbit_sdk.node")
OWN_NODE_VARIABLE = "_ORBIT_OWN_NODE"  # tells the child processes of `manage.py orbit` which server it runs
HEARTBEAT_SECONDS = 5.0
EXPIRY = timedelta(seconds=30)


def node_urls(node: NodeOptions) -> list[str]:
    """Return the URLs to try, local ones first. Raises ConnectionLost if there is none."""
    url = known_url(node)
    if url:
        return [url]
    machine = socket.gethostname()
    unexpired_rows = _addresses().filter(namespace=node.name, seen_at__gt=Now() - EXPIRY).order_by("-seen_at")
    live_rows = [row for row in unexpired_rows if not _has_stopped(row)]
    if not live_rows:
        raise ConnectionLost(f"no Orbit node is running; {advice_to_start()}")
    _require_own(frozenset((row.pk, row.url) for row in live_rows))
    local = [row.url for row in live_rows if row.machine == machine]
    remote = [row.url for row in live_rows if row.machine != machine and not is_loopback(_host(row.url))]
    if not local and not remote:
        raise ConnectionLost(
            "Orbit's nodes run on other machines and listen only on loopback addresses. "
            'Set NODE["BIND"] to reach them over a private network, or NODE["URL"] to reach them through a proxy'
        )
    return list(dict.fromkeys(local + remote))


@lru_cache(maxsize=16)
def _require_own(addresses: frozenset[tuple[int, str]]) -> None:
    """Raise ConnectionLost if the project's database is a copy, whose addresses are the original's servers.

    `addresses` is only the cache key, so that the check is repeated when they change.
    """
    guard = ProjectGuard()
    if guard.is_copy():
        raise ConnectionLost(guard.refusal())


def known_url(node: NodeOptions) -> str:
    """Return the fixed URL, which needs no query, or ""."""
    return own_url(node) or node.url


def own_url(node: NodeOptions) -> str:
    """Return the URL of the server that this process or its parent runs, or ""."""
    own_nodes: dict[str, str] = json.loads(os.environ.get(OWN_NODE_VARIABLE, "{}"))
    return own_nodes.get(node.name, "")


class _Routes[TransportT]:
    """Chooses the *route* of a request, its server and token. It does no I/O, so async transports use it too."""

    def __init__(self, node: NodeOptions, connect: Callable[[Credentials], TransportT]) -> None:
        self._node = node
        self._connect = connect
        self._tokens = node.tokens
        self._credentials: dict[tuple[str, str], Credentials] = {}
        self.transports: dict[tuple[str, str], TransportT] = {}
        self.last_route: Credentials | None = None  # the latest route whose token was accepted

    def attempts(self, urls: list[str], request: Request) -> Generator[TransportT, Response, Response]:
        """Yield each transport through which to send the request, and receive its response.

        After a lost connection, the next server is tried only if that cannot repeat a change.
        """
        for url in urls[:-1]:
            try:
                return (yield from self._attempts_at(url))
            except ConnectionLost as error:
                was_not_sent = isinstance(error.__cause__, httpx2.ConnectError | httpx2.ConnectTimeout)
                if not was_not_sent and request.method != "GET":
                    raise
        return (yield from self._attempts_at(urls[-1]))

    def _attempts_at(self, url: str) -> Generator[TransportT, Response, Response]:
        """Try each token, because after a change of the secret key the server may know only an older one."""
        tokens = self._tokens
        for position, token in enumerate(tokens):
            response = yield self._transport(url, token)
            if response.status != 401:
                # Later requests begin with this token, because wrong ones would soon get 429 instead of 401.
                self._tokens = tokens[position:] + tokens[:position]
                self.last_route = self._credentials[url, token]
                break
        return response

    def _transport(self, url: str, token: str) -> TransportT:
        if (url, token) not in self.transports:
            self._credentials[url, token] = replace(self._node.credentials(url), token=token)
            transport = self._connect(self._credentials[url, token])
            self.transports.setdefault((url, token), transport)
        return self.transports[url, token]


class NodeTransport:
    def __init__(self, node: NodeOptions) -> None:
        self._node = node
        self._routes = _Routes(node, HttpTransport)

    def send(self, request: Request, *, timeout: float) -> Response:
        attempts = self._routes.attempts(self.urls(), request)
        return drive(attempts, lambda transport: transport.send(request, timeout=timeout))

    @property
    def last_route(self) -> Credentials | None:
        """The URL and token that last worked. The client opens its WebSockets with them."""
        return self._routes.last_route

    def urls(self) -> list[str]:
        return node_urls(self._node)

    def close(self) -> None:
        for transport in list(self._routes.transports.values()):
            transport.close()


class ProjectNodes:
    """Finds the servers from any thread, in or outside a transaction."""

    def __init__(self, node: NodeOptions) -> None:
        self._node = node
        self._recent = _RecentUrls(self.urls)

    def urls(self) -> list[str]:
        url = known_url(self._node)
        if url:
            return [url]
        connection = connections[_addresses().db]
        has_pooled_connection = connection.connection is not None and getattr(connection, "pool", None)
        # Another thread normally reads, so that the caller keeps no connection. But if the caller has a pooled one
        # already, the pool may have no second one left.
        if has_pooled_connection:
            return _read_urls(self._node)
        return _read_in_thread(self._node)

    def transport(self) -> Transport:
        return _FollowingTransport(self._node, self._recent)

    def async_transport(self) -> AsyncTransport:
        return _AsyncFollowingTransport(self._node, self._recent)


def node_finder(options: Mapping[str, Any]) -> Callable[[], list[str]] | None:
    """Return a function that reads the servers' URLs, or None if there is no NODE or its URL is fixed."""
    node = node_options(options)
    if node is None or known_url(node):
        return None
    return partial(_read_urls_in_worker, node)


def following_transport(options: Mapping[str, Any]) -> NodeTransport | None:
    """Return None if there is no NODE or its URL is fixed."""
    node = node_options(options)
    if node is None or known_url(node):
        return None
    return _FollowingTransport(node, _RecentUrls(partial(_read_urls_in_worker, node)))


class _RecentUrls:
    def __init__(self, read: Callable[[], list[str]]) -> None:
        self._read = read
        self._known: list[str] = []
        self._read_at = -math.inf

    def get(self) -> list[str]:
        if time.monotonic() - self._read_at > HEARTBEAT_SECONDS:
            try:
                self._known = self._read()
            except ConnectionLost:
                if not self._known:  # Otherwise the old URLs are tried: a server can outlast a database outage.
                    raise
            self._read_at = time.monotonic()
        return self._known

    def expire(self) -> None:
        self._read_at = -math.inf


class _FollowingTransport(NodeTransport):
    def __init__(self, node: NodeOptions, recent: _RecentUrls) -> None:
        super().__init__(node)
        self._recent = recent

    def send(self, request: Request, *, timeout: float) -> Response:
        try:
            return super().send(request, timeout=timeout)
        except ConnectionLost:
            self._recent.expire()
            raise

    def urls(self) -> list[str]:
        return self._recent.get()


class _AsyncFollowingTransport:
    def __init__(self, node: NodeOptions, recent: _RecentUrls) -> None:
        self._routes = _Routes(node, AsyncHttpTransport)
        self._recent = recent

    async def send(self, request: Request, *, timeout: float) -> Response:  # noqa: ASYNC109 (given to httpx2)
        urls = await asyncio.to_thread(self._recent.get)
        try:
            attempts = self._routes.attempts(urls, request)
            return await adrive(attempts, lambda transport: transport.send(request, timeout=timeout))
        except ConnectionLost:
            self._recent.expire()
            raise

    @property
    def last_route(self) -> Credentials | None:
        return self._routes.last_route

    async def close(self) -> None:
        for transport in list(self._routes.transports.values()):
            await transport.close()


def _read_urls_in_worker(node: NodeOptions) -> list[str]:
    """Web processes must not call this, because it gives all later connections the worker's time limits."""
    guard_new_connections(connections)
    return _read_in_thread(node)


def _read_in_thread(node: NodeOptions) -> list[str]:
    """Read the addresses in another thread, so that the caller keeps no connection."""

    def read() -> list[str]:
        try:
            return _read_urls(node)
        finally:
            connections.close_all()

    with ThreadPoolExecutor(1, "orbit-node-lookup") as thread:
        return thread.submit(read).result()


def _read_urls(node: NodeOptions) -> list[str]:
    try:
        with own_statements():
            return node_urls(node)
    except DatabaseError as error:
        reason = " ".join(str(error).split())
        raise ConnectionLost(f"the nodes' addresses cannot be read from the project's database: {reason}") from error


@own_statements()
def require_table() -> None:
    addresses = _addresses()
    try:
        connections[addresses.db].ensure_connection()
    except DatabaseError as error:
        raise ConfigError(f"cannot connect to the project's database: {error}") from None
    try:
        addresses.exists()
    except DatabaseError as error:
        raise ConfigError(f"the project's database is not ready ({error}); run `manage.py migrate`") from None
    release_connections()


@contextmanager
def published(node: NodeOptions, url: str, is_ready: Callable[[], bool]) -> Iterator[None]:
    """Keep `url` in the table of addresses during the block, whenever the server is ready."""
    identity = {"namespace": node.name, "machine": socket.gethostname(), "url": url}
    stopping, was_written = threading.Event(), threading.Event()

    def heartbeat() -> None:
        guard_connections()
        while True:
            is_last = stopping.is_set()
            with job_connection.borrowed(), own_statements():
                _write(identity, is_listed=not is_last and is_ready())
            release_connections()
            was_written.set()
            if is_last:
                job_connection.close()
                connections.close_all()
                return
            stopping.wait(HEARTBEAT_SECONDS)

    thread = threading.Thread(target=heartbeat, name="orbit-node-address", daemon=True)
    thread.start()
    try:
        was_written.wait(HEARTBEAT_SECONDS)  # Other processes should find the server once the block has begun.
        yield
    finally:
        stopping.set()
        thread.join(EXPIRY.total_seconds())  # An exhausted pool can block the thread. The address expires anyway.


def _write(identity: dict[str, str], *, is_listed: bool) -> None:
    """Record a heartbeat, or remove the address.

    On SQLite, regular writes could make the project's transactions fail with "database is locked". So the heartbeat
    touches a file there, and the row gets a time far in the future.
    """
    own_row = _addresses().filter(**identity)
    heartbeat_file = _heartbeat_file(**identity)
    try:
        if not is_listed:
            if own_row.exists():  # On SQLite, even a DELETE of no rows takes the write lock.
                own_row.delete()
            heartbeat_file.remove()
        elif not heartbeat_file.touch():  # No file can be used, so the row itself is the heartbeat.
            _store(identity, seen_at=Now())
        elif not own_row.filter(seen_at__gt=Now() + EXPIRY).exists():  # The row is missing, or soon out of date.
            _store(identity, seen_at=Now() + ROW_LIFETIME)
    except DatabaseError as error:
        _log.error("the node's address cannot be written to the project's database: %s", error)
        connections.close_all()  # so that the next heartbeat reconnects


def _store(identity: dict[str, str], *, seen_at: Expression) -> None:
    if not _addresses().filter(**identity).update(seen_at=seen_at):
        _addresses().create(**identity, seen_at=seen_at)
        _addresses().filter(seen_at__lt=Now() - EXPIRY).delete()  # left by instances that were killed


def _has_stopped(row: Any) -> bool:
    return _heartbeat_file(row.namespace, row.machine, row.url).has_stopped(EXPIRY.total_seconds())


def _heartbeat_file(namespace: str, machine: str, url: str) -> HeartbeatFile:
    return HeartbeatFile(_addresses().db, f"address {namespace} {machine} {url}")


def _addresses() -> Any:
    """Return the table of addresses in the primary database, because a replica may lag."""
    # The model cannot be imported, because Django imports backends before it loads models.
    model = apps.get_model("orbit_outbox", "NodeAddress")
    return model.objects.using(router.db_for_write(model))


def _host(url: str) -> str:
    return urlsplit(url).hostname or ""
