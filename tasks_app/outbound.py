"""Sends one HTTP request exactly once, with a single overall deadline.

It uses httpcore2, the layer below httpx2, because a client's timeouts apply per read: a peer that sends one byte every
few seconds would block it forever. Each request has its own connection, so no pool can resend it. There are no
retries, redirects, environment proxies, cookies or decompression.

The system resolver cannot be interrupted, and glibc waits 5 seconds for each name server, twice. Each lookup therefore
runs in its own thread, which is abandoned at the deadline.
"""

import socket
import ssl
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import Future
from dataclasses import dataclass
from datetime import UTC
from email.utils import parsedate_to_datetime
from enum import StrEnum
from functools import cache
from typing import Any, Final

import httpcore2

from tasks_app.contract.version import VERSION
from tasks_app.limits import NAME_LOOKUPS_MAX

USER_AGENT: Final = f"orbit/{VERSION}"
RETRY_AFTER_SECONDS_MAX: Final = 3600

_ssl_context = cache(ssl.create_default_context)

_lookups = threading.BoundedSemaphore(NAME_LOOKUPS_MAX)


class CallFault(StrEnum):
    """Why there is no complete response. Only with the first two is it certain that nothing was sent."""

    NOT_CONNECTED = "NOT_CONNECTED"
    NOT_ALLOWED = "NOT_ALLOWED"  # every address of the host is one that `may_reach` refuses
    TIMED_OUT = "TIMED_OUT"
    CONNECTION_BROKEN = "CONNECTION_BROKEN"
    NOT_HTTP = "NOT_HTTP"
    ANSWER_TOO_LONG = "ANSWER_TOO_LONG"


@dataclass(frozen=True)
class CallResult:
    """The response, as far as it was read. `status` is None when no status line arrived."""

    status: int | None
    body: bytes
    fault: CallFault | None
    elapsed_ms: int
    retry_after_ms: int = 0

    @property
    def is_success(self) -> bool:
        """Whether the status is 2xx. That is enough for a notification, even if the body was cut off."""
        return self.status is not None and 200 <= self.status <= 299


def call_once(
    method: str,
    url: str,
    *,
    timeout_ms: int,
    body_bytes_max: int,
    token: str | None = None,
    content: bytes | None = None,
    more_headers: Mapping[str, str] | None = None,
    may_reach: Callable[[str], bool] = lambda address: True,
) -> CallResult:
    """Sends the request. An error of the peer or the network is returned as a `fault`, and never raised.

    `may_reach` filters the numeric addresses that the host resolves to.
    """
    started = time.monotonic()
    backend = _DeadlineBackend(started + timeout_ms / 1000, may_reach)
    status: int | None = None
    retry_after_ms = 0
    body = bytearray()
    fault: CallFault | None = None
    headers = _request_headers(token, more_headers, has_content=content is not None)
    try:
        pool = httpcore2.ConnectionPool(
            ssl_context=_ssl_context(), max_connections=1, max_keepalive_connections=0, network_backend=backend
        )
        with pool, pool.stream(method, url, headers=headers, content=content) as response:
            status, retry_after_ms = response.status, _retry_after_ms(response.headers)
            for chunk in response.iter_stream():
                body += chunk
                if len(body) > body_bytes_max:
                    fault = CallFault.ANSWER_TOO_LONG
                    break
    except httpcore2.TimeoutException:
        fault = CallFault.TIMED_OUT
    except httpcore2.ConnectError:
        fault = CallFault.NOT_ALLOWED if backend.has_no_allowed_address else CallFault.NOT_CONNECTED
    except httpcore2.NetworkError:
        fault = CallFault.CONNECTION_BROKEN
    except httpcore2.ProtocolError:
        # A connection that closes in the middle of the response is reported as a protocol error too.
        fault = CallFault.CONNECTION_BROKEN if backend.is_closed_by_peer else CallFault.NOT_HTTP
    # A timeout before the first write means that the peer has received nothing.
    if fault is CallFault.TIMED_OUT and not backend.has_begun_sending:
        fault = CallFault.NOT_CONNECTED
    elapsed_ms = round((time.monotonic() - started) * 1000)
    return CallResult(status, bytes(body[:body_bytes_max]), fault, elapsed_ms, retry_after_ms)


def _request_headers(
    token: str | None, more_headers: Mapping[str, str] | None, *, has_content: bool
) -> list[tuple[str, str]]:
    headers = [
        ("User-Agent", USER_AGENT),
        ("Accept", "application/json"),
        ("Accept-Encoding", "identity"),
        ("Connection", "close"),
    ]
    if token is not None:
        headers.append(("Authorization", f"Bearer {token}"))
    if has_content:
        headers.append(("Content-Type", "application/json"))
    headers += (more_headers or {}).items()
    return headers


def _retry_after_ms(headers: Iterable[tuple[bytes, bytes]]) -> int:
    """Returns the delay in `Retry-After`, or 0 if that header is missing, invalid or past."""
    values = {name.lower(): value.decode("latin-1").strip() for name, value in headers}
    retry_after = values.get(b"retry-after", "")
    if retry_after.isdecimal():
        seconds = float(retry_after)  # unlike `int`, it accepts any number of digits
    elif (retry_at := _timestamp(retry_after)) is not None:
        # The peer's `Date` is on the same clock as its `Retry-After`, even if that clock is wrong.
        seconds = retry_at - (_timestamp(values.get(b"date", "")) or time.time())
    else:
        return 0
    return round(min(max(seconds, 0), RETRY_AFTER_SECONDS_MAX) * 1000)


def _timestamp(http_date: str) -> float | None:
    try:
        moment = parsedate_to_datetime(http_date)
    except ValueError, OverflowError:
        return None
    return moment.replace(tzinfo=moment.tzinfo or UTC).timestamp()


class _DeadlineBackend(httpcore2.NetworkBackend):
    """Opens the connection of one call, and records how far the call got. The deadline replaces the pool's timeouts."""

    def __init__(self, deadline: float, may_reach: Callable[[str], bool]) -> None:
        self._inner = httpcore2.SyncBackend()
        self._deadline = deadline
        self._may_reach = may_reach
        self.has_no_allowed_address = False
        self.has_begun_sending = False
        self.is_closed_by_peer = False

    def remaining(self, error: type[httpcore2.TimeoutException]) -> float:
        seconds = self._deadline - time.monotonic()
        if seconds <= 0:
            raise error("the call timed out")
        return seconds

    def connect_tcp(
        self,
        host: str,
        port: int,
        timeout: float | None = None,
        local_address: str | None = None,
        socket_options: Iterable[Any] | None = None,
    ) -> httpcore2.NetworkStream:
        try:
            addresses = addresses_of(host, port, deadline=self._deadline)
        except TimeoutError as error:
            raise httpcore2.ConnectTimeout("the DNS lookup timed out") from error
        except OSError as error:
            raise httpcore2.ConnectError(str(error)) from error
        addresses = [address for address in addresses if self._may_reach(address)]
        self.has_no_allowed_address = not addresses
        for position, address in enumerate(addresses, start=1):
            # An address that never answers must leave the others their share of the time.
            share = self.remaining(httpcore2.ConnectTimeout) / (len(addresses) - position + 1)
            try:
                stream = self._inner.connect_tcp(address, port, share, local_address, socket_options)
            except httpcore2.ConnectError, httpcore2.ConnectTimeout:
                if position == len(addresses):
                    raise
            else:
                return _DeadlineStream(stream, self)
        raise httpcore2.ConnectError("the host name does not resolve to an allowed address")


class _DeadlineStream(httpcore2.NetworkStream):
    def __init__(self, inner: httpcore2.NetworkStream, backend: _DeadlineBackend) -> None:
        self._inner, self._backend = inner, backend

    def read(self, max_bytes: int, timeout: float | None = None) -> bytes:
        data = self._inner.read(max_bytes, self._backend.remaining(httpcore2.ReadTimeout))
        self._backend.is_closed_by_peer = not data
        return data

    def write(self, buffer: bytes, timeout: float | None = None) -> None:
        # Once the first byte is sent, only the peer knows whether the request took effect.
        self._backend.has_begun_sending = True
        self._inner.write(buffer, self._backend.remaining(httpcore2.WriteTimeout))

    def close(self) -> None:
        self._inner.close()

    def start_tls(
        self, ssl_context: ssl.SSLContext, server_hostname: str | None = None, timeout: float | None = None
    ) -> httpcore2.NetworkStream:
        remaining = self._backend.remaining(httpcore2.ConnectTimeout)
        return _DeadlineStream(self._inner.start_tls(ssl_context, server_hostname, remaining), self._backend)

    def get_extra_info(self, info: str) -> Any:
        return self._inner.get_extra_info(info)


def addresses_of(host: str, port: int, *, deadline: float) -> list[str]:
    """Resolves a host to numeric addresses. Raises TimeoutError at `deadline` (monotonic time), or another OSError."""
    try:
        return _resolve(host, port, socket.AI_NUMERICHOST)  # A numeric host needs no lookup, and so no thread.
    except socket.gaierror:
        pass
    if not _lookups.acquire(timeout=max(0, deadline - time.monotonic())):
        raise TimeoutError("too many DNS lookups are pending")
    found: Future[list[str]] = Future()

    def look_up() -> None:
        try:
            found.set_result(_resolve(host, port))
        except BaseException as error:
            found.set_exception(error)
        finally:
            _lookups.release()

    try:
        threading.Thread(target=look_up, name="orbit-look-up", daemon=True).start()
    except BaseException:
        _lookups.release()
        raise
    return found.result(timeout=max(0, deadline - time.monotonic()))


def _resolve(host: str, port: int, flags: int = 0) -> list[str]:
    # As bytes: for text, the IDNA codec would refuse some names with a UnicodeError instead of an OSError.
    found = socket.getaddrinfo(host.encode("ascii"), port, type=socket.SOCK_STREAM, flags=flags)
    return [str(address[0]) for *_, address in found]
