"""Sends one HTTP request and reads its response. Nothing is ever sent twice.

This module uses the transports of httpx2 directly. The client of httpx2 adds cookies, redirects, decoders and merged
defaults. Orbit needs none of those, and they would take half of the time that a submit costs its caller. `HiddenFrames`
removes the stack frames of httpx2 from tracebacks, because their variables hold the token.

Each kind of request has its own connections, so that long and bulky ones never hold up short ones. A *short poll* is
the plain read that replaces a long poll when too many are open.
"""

import asyncio
import os
import ssl
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import aclosing, closing, contextmanager
from dataclasses import replace
from functools import partial
from typing import Protocol, TypeVar
from urllib.parse import urlsplit
from urllib.request import getproxies, proxy_bypass

lazy import httpx2

from orbit_sdk.contract.limits import KIB
from orbit_sdk.contract.version import USER_AGENT
from orbit_sdk.credentials import Credentials
from orbit_sdk.encoding.redaction import HiddenFrames
from orbit_sdk.encoding.wire import Request, Response
from orbit_sdk.errors import ConfigError, ConnectionLost

PoolT = TypeVar("PoolT")

SHORT_REQUESTS_MAX = 100
BULKY_REQUESTS_MAX = 20
LONG_POLLS_MAX = 100
SHORT_POLLS_MAX = 4
IDLE_CONNECTIONS_MAX = 20  # in each pool
BULKY_BYTES = 64 * KIB
SHORT_POLL_SECONDS = 1.0
_BULK_ACTIONS = "/v1/tasks:"  # such as /v1/tasks:cancel

# For each scheme, the `*_PROXY` variables that apply to requests and WebSockets alike. The first one set wins.
_VARIABLES = {"http": ("http", "all", "ws"), "https": ("https", "all", "wss")}
_DEFAULT_PORTS = {"http": 80, "https": 443}


class Transport(Protocol):
    """Sends a client's requests. `timeout` is in seconds, for each phase of a request. Raises ConnectionLost."""

    def send(self, request: Request, *, timeout: float) -> Response: ...
    def close(self) -> None: ...


class AsyncTransport(Protocol):
    async def send(self, request: Request, *, timeout: float) -> Response: ...  # noqa: ASYNC109
    async def close(self) -> None: ...


def host_header(url: str) -> dict[str, str]:
    """Repeat the URL's host in a header that Orbit accepts instead of `Host`, which a proxy may replace."""
    return {"Orbit-Host": httpx2.URL(url).netloc.decode()}


class _Address:
    """A server's URL, token and proxy. It converts requests, responses and errors to and from those of httpx2."""

    def __init__(self, credentials: Credentials) -> None:
        headers = {
            "Accept": "application/json",
            "Accept-Encoding": "identity",
            "User-Agent": USER_AGENT,
        }
        self._url = credentials.url
        self._token = credentials.token
        # This request is never sent. Building it validates the URL, and encodes the headers once for all requests.
        try:
            sample = httpx2.Request("GET", self._url, headers=headers | host_header(self._url))
        except httpx2.InvalidURL as error:
            raise ConfigError(f"{self._url!r} is not a URL: {error}") from None
        self._origin = f"{sample.url.scheme}://{sample.url.netloc.decode()}"  # without user and password
        self._server_url = self._origin + sample.url.raw_path.decode().rstrip("/")
        self._headers = sample.headers.raw  # with Host
        self._proxy = proxy_for(self._url) if credentials.use_proxy else None
        self._uses_tls = sample.url.scheme == "https"

    def pools(self, create: Callable[..., PoolT]) -> Pools[PoolT]:
        # Loading the trusted certificates takes some 50 ms. Plain HTTP never uses the context, so it gets an empty one.
        context = httpx2.create_ssl_context() if self._uses_tls else ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        return Pools(partial(create, proxy=self._proxy, verify=context))

    def request(self, request: Request, *, timeout: float) -> httpx2.Request:
        headers = [*self._headers, *((name.encode(), value.encode()) for name, value in request.headers.items())]
        headers.append((b"Authorization", f"Bearer {request.token or self._token}".encode()))
        if request.body is not None:
            headers.append((b"Content-Length", b"%d" % len(request.body)))
        url = httpx2.URL(self._url + request.path)
        return httpx2.Request(
            request.method,
            url.copy_merge_params(list(request.query)) if request.query else url,
            headers=headers,
            stream=httpx2.ByteStream(request.body or b""),
            extensions={"timeout": dict.fromkeys(("connect", "read", "write", "pool"), timeout + request.wait_seconds)},
        )

    def response(self, response: httpx2.Response) -> Response:
        headers = {name.decode("latin-1").lower(): value.decode("latin-1") for name, value in response.headers.raw}
        return Response(
            status=response.status_code, headers=headers, body=response.content, server_url=self._server_url
        )

    def lost(self, request: Request, error: httpx2.RequestError) -> ConnectionLost:
        reason = str(error) or type(error).__name__
        return ConnectionLost(f"no response from {self._origin} to {request.method} {request.path}: {reason}")


class _PerProcess[PoolT]:
    """A connection pool that a forked child replaces with its own.

    Processes that share a socket read each other's responses. The process id is compared on every use, because servers
    written in C, such as uWSGI, can fork without calling Python's hooks. The inherited pool is dropped and not closed:
    a thread that does not exist in the child may hold its lock.
    """

    def __init__(self, create: Callable[[], PoolT]) -> None:
        self._create = create
        self._pools = {os.getpid(): create()}

    def get(self) -> PoolT:
        pid = os.getpid()
        if pid not in self._pools:
            self._pools.setdefault(pid, self._create())  # of two threads that get here, one wins
            for other in self._pools.keys() - {pid}:
                self._pools.pop(other, None)
        return self._pools[pid]


class HttpTransport:
    """Keep-alive connections; no retries, no redirects. Safe to use on both sides of a fork."""

    def __init__(self, credentials: Credentials) -> None:
        self._address = _Address(credentials)
        self._pools = _PerProcess(partial(self._address.pools, httpx2.HTTPTransport))

    def send(self, request: Request, *, timeout: float) -> Response:
        try:
            with HiddenFrames(), self._pools.get().route(request) as (pool, routed, pause):
                if pause:
                    time.sleep(pause)
                with closing(pool.handle_request(self._address.request(routed, timeout=timeout))) as response:
                    response.read()
        except httpx2.RequestError as error:
            raise self._address.lost(request, error) from error
        return self._address.response(response)

    def close(self) -> None:
        for pool in self._pools.get().all:
            pool.close()


class AsyncHttpTransport:
    """Its connections belong to the event loop that opened them."""

    def __init__(self, credentials: Credentials) -> None:
        self._address = _Address(credentials)
        self._pools = _PerProcess(partial(self._address.pools, httpx2.AsyncHTTPTransport))

    async def send(self, request: Request, *, timeout: float) -> Response:  # noqa: ASYNC109 (given to httpx2)
        try:
            with HiddenFrames(), self._pools.get().route(request) as (pool, routed, pause):
                if pause:
                    await asyncio.sleep(pause)
                response = await pool.handle_async_request(self._address.request(routed, timeout=timeout))
                async with aclosing(response):
                    await response.aread()
        except httpx2.RequestError as error:
            raise self._address.lost(request, error) from error
        return self._address.response(response)

    async def close(self) -> None:
        for pool in self._pools.get().all:
            await pool.aclose()


class Pools[PoolT]:
    def __init__(self, create: Callable[..., PoolT]) -> None:
        self.all = [
            create(limits=httpx2.Limits(max_connections=size, max_keepalive_connections=IDLE_CONNECTIONS_MAX))
            for size in (SHORT_REQUESTS_MAX, BULKY_REQUESTS_MAX, LONG_POLLS_MAX, SHORT_POLLS_MAX)
        ]
        self._short, self._bulky, self._long_polls, self._short_polls = self.all
        self._free_long_polls = threading.Semaphore(LONG_POLLS_MAX)

    @contextmanager
    def route(self, request: Request) -> Iterator[tuple[PoolT, Request, float]]:
        """Yield the pool, the request to send through it, and the seconds to pause first.

        Long polls are limited, because they could otherwise use up the file descriptors. One beyond the limit becomes a
        pause and a plain read. If it waited for a connection instead, it would see nothing until another poll ended.
        """
        if not request.wait_seconds:
            is_bulky = request.path.startswith(_BULK_ACTIONS) or len(request.body or b"") > BULKY_BYTES
            yield self._bulky if is_bulky else self._short, request, 0.0
        elif self._free_long_polls.acquire(blocking=False):
            try:
                yield self._long_polls, request, 0.0
            finally:
                self._free_long_polls.release()
        else:
            query = tuple((name, "0" if name == "wait_ms" else value) for name, value in request.query)
            yield self._short_polls, replace(request, query=query), min(SHORT_POLL_SECONDS, request.wait_seconds)


def proxy_for(url: str) -> str | None:
    """Return the proxy that the environment sets for a URL, or None for a direct connection. Raises ConfigError."""
    parts = urlsplit(url)
    proxies = {prefix: value.strip() for prefix, value in getproxies().items()}
    prefix = next((prefix for prefix in _VARIABLES[parts.scheme] if proxies.get(prefix)), None)
    if prefix is None or _is_exempt(parts.hostname or "", parts.port or _DEFAULT_PORTS[parts.scheme]):
        return None
    address = proxies[prefix] if "://" in proxies[prefix] else f"http://{proxies[prefix]}"
    try:
        httpx2.Proxy(address)
    except httpx2.InvalidURL, ValueError:  # their messages may quote the proxy's password
        raise ConfigError(f"{prefix.upper()}_PROXY is not a valid proxy URL") from None
    return address


@contextmanager
def proxy_errors(url: str) -> Iterator[None]:
    """Raise ConfigError if the block cannot open a WebSocket because its proxy is unusable."""
    from websockets.exceptions import InvalidProxy  # Only WebSocket connections use this function and the library.

    try:
        yield
    except (ImportError, InvalidProxy) as error:  # ImportError means a SOCKS proxy without python-socks.
        # Use only `msg`, because the full error contains the proxy's URL and password.
        raise ConfigError(f"the proxy for {url} cannot be used: {error.msg}") from None


def _is_exempt(host: str, port: int) -> bool:
    bracketed = f"[{host}]" if ":" in host else host
    return bool(proxy_bypass(host) or proxy_bypass(f"{bracketed}:{port}"))
