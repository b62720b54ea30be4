"""HTTP/1.1 connections: Twisted's channel and request, with limits that apply before authentication.

Daphne would buffer any body, and wait for slow clients indefinitely. A complete `OrbitRequest` is the exchange that the
front answers. A large response is *spooled*: sent from a temporary file. If it is *streamed*, a thread is still
appending to that file. The transport is Orbit's own, from `event_loop.py`.
"""

import re
import time
from collections.abc import Callable, Sequence
from email.utils import formatdate
from functools import lru_cache
from io import BytesIO
from typing import IO, TYPE_CHECKING, Any, Protocol
from urllib.parse import unquote_to_bytes

from twisted.web import http

from orbit_project.config.setting_values import Network
from orbit_project.serving import server_limits, telemetry
from orbit_project.serving.http import refusals
from orbit_project.serving.http.messages import Head, Response, origin_form, read_head
from orbit_project.serving.http.refusals import Refusal
from tasks_app import limits
from tasks_app.errors import Internal, InvalidArgument

if TYPE_CHECKING:
    from tasks_app.observability.telemetry import TokenOwner

BATCH_PATHS = (b"/v1/tasks:batch", b"/v1/outbox:deliver")
NO_BODY_STATUSES = frozenset({204, 304})
# NUL, and the bytes at which Autobahn or a proxy may start a new header.
CONTROL_BYTES = re.compile(rb"[\x00\n\x0b\x0c\r\x1c-\x1e\x85]")


def _body_bytes_max(path: bytes) -> int:
    if path.startswith(b"/admin/"):
        return limits.FORM_BODY_BYTES_MAX
    return limits.BATCH_BODY_BYTES_MAX if path in BATCH_PATHS else limits.BODY_BYTES_MAX


class HttpServer(Protocol):
    trusted_proxies: Sequence[Network]
    front: Callable[[OrbitRequest], None]
    is_draining: bool
    exchanges: set[OrbitRequest]
    uploads_bytes: int  # the size of all request bodies in memory

    def upgrade(self, request: OrbitRequest) -> None: ...


class OrbitRequest(http.Request):
    """One request, used only in the event loop's thread. Any thread may read `gone`."""

    head: Head
    body: bytes
    arrived_at: float  # when it was complete, by the monotonic clock; a long poll's wait counts from then

    def __init__(self, channel: OrbitChannel, *args: Any) -> None:
        super().__init__(channel, *args)
        self.server: HttpServer = channel.factory.server
        self.gone = False
        self._owner: TokenOwner | None = None
        self._started_at = time.monotonic()
        self._body_bytes = 0  # counted in the server's `uploads_bytes`
        self._gone_callbacks: list[Callable[[], object]] = []
        self._response_headers: dict[str, str] = {}
        self._file: IO[bytes] | None = None
        self._is_file_growing = False

    def parseCookies(self) -> None:
        """Does nothing, because Django parses the cookies."""

    def gotLength(self, length: int | None) -> None:
        target, _ = origin_form(self.channel._path)
        path = unquote_to_bytes(target.split(b"?", 1)[0])
        self._body_bytes_max = _body_bytes_max(path)
        self.content = BytesIO()
        if length is not None and length > self._body_bytes_max:
            self.channel.refuse(refusals.body_too_large(self._body_bytes_max))

    def handleContentChunk(self, data: bytes) -> None:
        if self.channel.is_refused:
            return
        if self._body_bytes + len(data) > self._body_bytes_max:
            self.channel.refuse(refusals.body_too_large(self._body_bytes_max))
        elif self.server.uploads_bytes + len(data) > server_limits.UPLOADS_BYTES_MAX:
            self.channel.refuse(refusals.unavailable("the node is receiving too many request bodies at once"))
        else:
            self._body_bytes += len(data)
            self.server.uploads_bytes += len(data)
            self.content.write(data)

    def requestReceived(self, command: bytes, path: bytes, version: bytes) -> None:
        if self.channel.is_refused:
            return
        self.method, self.clientproto = command, version
        self.uri, authority = origin_form(path)
        self.body, self.arrived_at = self.content.getvalue(), time.monotonic()
        try:
            self.head = read_head(self, authority, self.server.trusted_proxies)
        except InvalidArgument as error:
            refusal = Refusal(400, error)
            telemetry.refused(refusal)
            self.respond(refusal)
        else:
            self.server.exchanges.add(self)
            self.server.front(self)  # It may respond later.

    def drop_body(self) -> None:
        """Frees the body early, for a request whose refusal is delayed."""
        self.body, self.content = b"", BytesIO()
        self.release_upload()

    def release_upload(self) -> None:
        """Stops counting the body in the server's `uploads_bytes`."""
        self.server.uploads_bytes -= self._body_bytes
        self._body_bytes = 0

    def identify(self, owner: TokenOwner | None) -> str:
        """Keeps the token's owner for the access log, and returns the caller's key."""
        self._owner = owner
        return self.head.caller.address if owner is None else owner.application_id

    def set_caller(self, caller: str) -> None:
        """Names the socket's caller, so that the event loop can serve callers in turn."""
        if self.channel.transport is not None:
            self.channel.transport.set_caller(caller)

    def on_gone(self, callback: Callable[[], object]) -> None:
        self._gone_callbacks.append(callback)

    def fail(self, error: BaseException) -> None:
        """Responds with 500, or aborts a streamed response so that it does not look complete."""
        internal = Refusal(500, Internal(), close=False)
        telemetry.front_failed(error, request_id=self._response_headers.get("X-Request-Id", internal.request_id))
        if self._is_file_growing and not self.gone:
            self.channel.transport.abortConnection()
        else:
            self.respond(internal)

    def refuse(self, refusal: Refusal) -> None:
        """Refuses a complete request. `OrbitChannel.refuse` is for one that is still arriving."""
        telemetry.count_refusal(refusal)
        self.respond(refusal)

    def respond(self, response: Response) -> None:
        if self.gone or self.finished:
            if response.file is not None:
                response.file.close()
            return
        if response.close or self.server.is_draining:
            self.channel.persistent = 0  # Twisted closes the connection after this response.
        # For speed, write the status line and headers directly. Twisted would inspect each piece several times.
        self.code, self.startedWriting = response.status, 1
        self.channel.write(self._head_of(response))
        self._response_headers = dict(response.headers)
        self._file = response.file
        self._is_file_growing = response.is_streamed
        self.chunked = response.is_streamed  # If this is set, Twisted's `write` uses the chunked encoding.
        if self.method == b"HEAD" or response.status in NO_BODY_STATUSES:
            self._close_file()
        else:
            self.write(response.body)
        if self._file is None:
            self.finish()
        else:
            self.send_more()

    def _head_of(self, response: Response) -> bytes:
        server_headers = {"Date": _http_date(int(time.time()))}
        if response.is_streamed:
            server_headers["Transfer-Encoding"] = "chunked"
        elif response.status not in NO_BODY_STATUSES:
            server_headers["Content-Length"] = str(len(response.body) if response.file is None else response.size)
        if not self.channel.persistent:
            server_headers["Connection"] = "close"
        headers = [pair for pair in response.headers if pair[0].title() not in server_headers]
        return response.encode_head([*headers, *server_headers.items()])

    def send_more(self) -> None:
        """Write a spooled body until the client stops reading; the channel calls again when it resumes."""
        while self._file is not None and not self.gone and not self.channel.is_write_paused:
            chunk = self._file.read(server_limits.RESPONSE_CHUNK_BYTES)
            if not chunk:
                if not self._is_file_growing:
                    self._close_file()
                    self.finish()
                return
            self.write(chunk)

    def end_stream(self) -> None:
        self._is_file_growing = False
        self.send_more()

    def finish(self) -> None:
        """Ends the response, and sends it now instead of at the end of the loop iteration."""
        transport = self.channel.transport
        super().finish()
        transport.flush()
        self._ended(client_gone=False)

    def connectionLost(self, reason: Any) -> None:
        self.gone = True
        self._close_file()
        super().connectionLost(reason)
        callbacks, self._gone_callbacks = self._gone_callbacks, []
        for callback in callbacks:
            callback()
        self._ended(client_gone=True)

    def _close_file(self) -> None:
        if self._file is not None:
            self._file.close()
            self._file = None

    def _ended(self, *, client_gone: bool) -> None:
        self.release_upload()
        self._gone_callbacks = []
        if self in self.server.exchanges:
            self.server.exchanges.discard(self)
            telemetry.access(
                self.head,
                self._owner,
                status=self.code if self.startedWriting else telemetry.STATUS_UNANSWERED,
                response_headers=self._response_headers,
                response_bytes=self.sentLength,
                seconds=time.monotonic() - self._started_at,
                client_gone=client_gone,
            )


class OrbitChannel(http.HTTPChannel):
    """One connection. It has one deadline at a time, and none while a complete request is being answered."""

    requestFactory = OrbitRequest
    transport: Any  # None after a WebSocket upgrade

    def __init__(self) -> None:
        super().__init__()
        self.is_refused = False
        self.is_write_paused = False
        self.is_processing = False
        # A server that is full closes the connection with the earliest `waiting_since`.
        self.waiting_since = self._request_at = time.monotonic()
        self._head_begun = False  # whether the first bytes of the current request have arrived
        self._seconds_allowed = server_limits.HEAD_SECONDS  # the limit that a 408 response reports
        self._deadline: float | None = self._request_at + server_limits.HEAD_SECONDS
        self._paused_at = 0.0
        self._lingered_bytes = 0  # the input that was discarded after a refusal

    def connectionMade(self) -> None:
        super().connectionMade()
        self.factory.server.channels.add(self)

    def connectionLost(self, reason: Any) -> None:
        self.factory.server.channels.discard(self)
        if self.is_refused:  # A refused request may have stored part of its body, which counts against the budget.
            for request in self.requests:
                request.release_upload()
        super().connectionLost(reason)

    def detach_transport(self) -> Any:
        """Gives up the transport, for a WebSocket to take over."""
        self.factory.server.channels.discard(self)
        transport, self.transport = self.transport, None
        # The channel is still registered as the transport's producer, and a new producer is ignored until it is
        # removed.
        transport.unregisterProducer()
        return transport

    def dataReceived(self, data: bytes) -> None:
        if self.is_refused:
            self._lingered_bytes += len(data)
            if self._lingered_bytes > server_limits.LINGER_BYTES:
                self.transport.abortConnection()
            return
        begins_request = not self.is_processing and not self._head_begun
        if begins_request:
            self._head_begun = True
            self._request_at = time.monotonic()
            self._seconds_allowed = server_limits.HEAD_SECONDS
            self._deadline = self._request_at + self._seconds_allowed
        super().dataReceived(data)

    def lineReceived(self, line: bytes) -> None:
        if not self.is_refused:
            super().lineReceived(line)

    def rawDataReceived(self, data: bytes) -> None:
        if not self.is_refused:
            super().rawDataReceived(data)

    def lineLengthExceeded(self, line: bytes) -> None:
        self.refuse(refusals.bad_request("the request headers are too large"))

    def headerReceived(self, line: bytes) -> bool:
        if CONTROL_BYTES.search(line):
            self.refuse(refusals.bad_request("a header value contains control characters"))
            return False
        return bool(super().headerReceived(line))

    def allHeadersReceived(self) -> None:
        self._seconds_allowed = server_limits.REQUEST_SECONDS
        self._deadline = self._request_at + self._seconds_allowed
        super().allHeadersReceived()

    def allContentReceived(self) -> None:
        self._deadline = None
        self.is_processing = True
        super().allContentReceived()

    def requestDone(self, request: OrbitRequest) -> None:
        self.is_processing = False
        self._head_begun = False
        self.waiting_since = time.monotonic()
        self._deadline = self.waiting_since + server_limits.KEEP_ALIVE_SECONDS
        super().requestDone(request)  # continues with pipelined requests

    def refuse(self, refusal: Refusal) -> None:
        """Responds before the request is complete, and then *lingers*, discarding the input.

        If the connection closed at once, the kernel would answer the rest of the body with a reset, and the client
        could lose the response.
        """
        if self.is_refused or self.transport is None:
            return
        self.is_refused = True
        self.persistent = 0
        self._deadline = time.monotonic() + server_limits.LINGER_SECONDS
        telemetry.refused(refusal)
        self._networkProducer.unregisterProducer()
        self.transport.write(refusal.encode())
        self.transport.resumeProducing()  # The input must be read to be discarded.
        self.transport.loseWriteConnection()

    def refuse_or_close(self, refusal: Refusal) -> None:
        """Refuses a partly received request, or closes an idle connection."""
        if self.is_refused or self.is_processing:
            return
        if self._head_begun:
            self.refuse(refusal)
        else:
            self.is_refused = True
            self._deadline = time.monotonic() + server_limits.LINGER_SECONDS
            self.loseConnection()

    def _respondToBadRequestAndDisconnect(self) -> None:
        """Replaces Twisted's bare 400 for a request that it cannot parse."""
        self.refuse(refusals.bad_request("the request is not valid HTTP"))

    def _send100Continue(self) -> None:
        """Keeps Twisted from asking for the body of a request that `gotLength` has refused."""
        if not self.is_refused:
            super()._send100Continue()

    def check(self, now: float) -> None:
        """Enforces the time limits. The server calls this periodically."""
        if self.is_write_paused and now - self._paused_at > server_limits.UNREAD_RESPONSE_SECONDS:
            self.transport.abortConnection()
        elif self._deadline is not None and now > self._deadline:
            if self.is_refused:
                self.transport.abortConnection()
            else:
                self.refuse_or_close(refusals.too_slow(self._seconds_allowed))

    # -- Writing: the transport calls back when the client stops reading

    def pauseProducing(self) -> None:
        if not self.is_write_paused:
            self.is_write_paused = True
            self._paused_at = time.monotonic()
        super().pauseProducing()

    def resumeProducing(self) -> None:
        self.is_write_paused = False
        super().resumeProducing()
        if self.requests:
            self.requests[0].send_more()


@lru_cache(maxsize=1)
def _http_date(second: int) -> str:
    return formatdate(second, usegmt=True)
