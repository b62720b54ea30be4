"""Sends one HTTP request and reads its response. Nothing is ever sent twice.

The transports of httpx2 are used without its client: cookies, redirects, decoders and merged defaults, none of which
Orbit has, would take half of the time that a submit costs its caller.
"""

import ssl
from contextlib import aclosing, closing
from typing import Protocol
from urllib.request import getproxies, proxy_bypass

import httpx2

from orbit_sdk.credentials import Credentials
from orbit_sdk.errors import ConfigError, ConnectionLost
from orbit_sdk.version import USER_AGENT
from orbit_sdk.wire import Request, Response


class Transport(Protocol):
    """What a client needs. `timeout` is in seconds, for each step of the exchange; raises ConnectionLost."""

    def send(self, request: Request, *, timeout: float) -> Response: ...
    def close(self) -> None: ...


class AsyncTransport(Protocol):
    """The same for coroutines."""

    async def send(self, request: Request, *, timeout: float) -> Response: ...  # noqa: ASYNC109
    async def close(self) -> None: ...


class _Address:
    """The base URL, the common headers and the proxy of one client's requests."""

    def __init__(self, credentials: Credentials) -> None:
        headers = {
            "Authorization": f"Bearer {credentials.token}",
            "Accept": "application/json",
            "Accept-Encoding": "identity",
            "User-Agent": USER_AGENT,
        }
        self._url = credentials.url
        try:
            first = httpx2.Request("GET", self._url, headers=headers)
        except httpx2.InvalidURL as error:
            raise ConfigError(f"{self._url!r} is not a URL: {error}") from None
        self._origin = f"{first.url.scheme}://{first.url.netloc.decode()}"  # without user and password
        self._headers = first.headers.raw  # with Host
        self.proxy = _proxy_for(first.url)
        # Loading the trusted certificates takes some 50 ms. Plain HTTP never uses the context, so it gets an empty one.
        self.verify = True if first.url.scheme == "https" else ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)

    def request(self, request: Request, *, timeout: float) -> httpx2.Request:
        headers = [*self._headers, *((name.encode(), value.encode()) for name, value in request.headers.items())]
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

    def lost(self, request: Request, error: httpx2.RequestError) -> ConnectionLost:
        what = str(error) or type(error).__name__
        return ConnectionLost(f"no answer from {self._origin} to {request.method} {request.path}: {what}")


def _proxy_for(url: httpx2.URL) -> str | None:
    """The proxy that the environment names for this address."""
    proxies = getproxies()
    proxy = proxies.get(url.scheme, "").strip() or proxies.get("all", "").strip()
    if not proxy or proxy_bypass(url.host):
        return None
    address = proxy if "://" in proxy else f"http://{proxy}"
    try:
        httpx2.Proxy(address)
    except (httpx2.InvalidURL, ValueError):  # their messages may quote the proxy's password
        raise ConfigError(f"{url.scheme.upper()}_PROXY or ALL_PROXY is not a valid proxy URL") from None
    return address


def _received(answer: httpx2.Response) -> Response:
    headers = {name.decode("latin-1").lower(): value.decode("latin-1") for name, value in answer.headers.raw}
    return Response(status=answer.status_code, headers=headers, body=answer.content)


class HttpTransport:
    """Keep-alive connections; no retries, no redirects."""

    def __init__(self, credentials: Credentials) -> None:
        self._address = _Address(credentials)
        self._connections = httpx2.HTTPTransport(proxy=self._address.proxy, verify=self._address.verify)

    def send(self, request: Request, *, timeout: float) -> Response:
        try:
            with closing(self._connections.handle_request(self._address.request(request, timeout=timeout))) as answer:
                answer.read()
        except httpx2.RequestError as error:
            raise self._address.lost(request, error) from error
        return _received(answer)

    def close(self) -> None:
        self._connections.close()


class AsyncHttpTransport:
    """The same for coroutines; connections belong to the event loop that made them."""

    def __init__(self, credentials: Credentials) -> None:
        self._address = _Address(credentials)
        self._connections = httpx2.AsyncHTTPTransport(proxy=self._address.proxy, verify=self._address.verify)

    async def send(self, request: Request, *, timeout: float) -> Response:  # noqa: ASYNC109 (given to httpx2)
        try:
            answer = await self._connections.handle_async_request(self._address.request(request, timeout=timeout))
            async with aclosing(answer):
                await answer.aread()
        except httpx2.RequestError as error:
            raise self._address.lost(request, error) from error
        return _received(answer)

    async def close(self) -> None:
        await self._connections.aclose()
