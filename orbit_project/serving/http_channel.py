"""HTTP/1.1 connections: Twisted's channel and request with limits that hold before a caller is authenticated.

Daphne buffers whole bodies before the application runs and waits for slow clients without an end, so what a stranger
may cost is decided here: the size of a body while it streams in, the total time that a head
and a body may take, the time that an answer may stay unread, and how much memory all bodies together may hold.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from datetime import UTC, datetime
from email.utils import format_datetime
from io import BytesIO
from typing import TYPE_CHECKING, Any
from urllib.parse import unquote_to_bytes

from daphne.utils import INVALID_HEADER_VALUE_BYTES
from twisted.web import http

from orbit_project.serving import refusals, server_limits, telemetry
from orbit_project.serving.client_addresses import caller
from orbit_project.serving.http_exchange import Answer, Head
from orbit_project.serving.refusals import Refusal, head_of
from orbit_project.serving.request_target import host_fault, origin_form, path_fault

if TYPE_CHECKING:
    from orbit_project.serving.daphne_server import OrbitServer

NO_BODY_STATUSES = frozenset({204, 304})


class OrbitRequest(http.Request):
    """One request and its answer. It belongs to the event loop's thread, except for `gone`.

    Once it is complete `http_front.py` decides about it, and `pooled_wsgi.py` computes what Django answers.
    """

    head: Head
    body: bytes

    def __init__(self, channel: OrbitChannel, *args: Any) -> None:
        super().__init__(channel, *args)
        self.server: OrbitServer = channel.factory.server
        self._started_at = time.monotonic()
        self._body_bytes = 0
        self._body_bytes_max = server_limits.body_bytes_max(b"")
        self._gone = False
        self._gone_callbacks: list[Callable[[], object]] = []
        self._file: Any = None

    # -- Receiving

    def parseCookies(self) -> None:
        """Cookies are Django's business."""

    def gotLength(self, length: int | None) -> None:
        target, _ = origin_form(self.channel.target)
        path = unquote_to_bytes(target.split(b"?", 1)[0])
        self._body_bytes_max = server_limits.body_bytes_max(path)
        self.content = BytesIO()
        if length is not None and length > self._body_bytes_max:
            self.channel.refuse(refusals.body_too_large(self._body_bytes_max))

    def handleContentChunk(self, data: bytes) -> None:
        if self.channel.is_refused:
            return
        if self._body_bytes + len(data) > self._body_bytes_max:
            self.channel.refuse(refusals.body_too_large(self._body_bytes_max))
        elif not self.server.hold_upload(len(data)):
            self.channel.refuse(refusals.unavailable("the node receives too many bodies at once", close=True))
        else:
            self._body_bytes += len(data)
            self.content.write(data)

    def requestReceived(self, command: bytes, path: bytes, version: bytes) -> None:
        if self.channel.is_refused:
            return
        self.method, self.uri, self.clientproto = command, path, version
        self.body = self.content.getvalue()
        self.process()

    def process(self) -> None:
        self.uri, authority = origin_form(self.uri)
        raw_path, _, query = self.uri.partition(b"?")
        fault = path_fault(raw_path, query)
        if fault is not None:
            self.respond_refusal(refusals.bad_request(fault))
            return
        pairs = []
        for name, values in self.requestHeaders.getAllRawHeaders():
            for value in values:
                if INVALID_HEADER_VALUE_BYTES.intersection(value):
                    self.respond_refusal(refusals.bad_request("a header value holds control characters"))
                    return
                # An underscore could pass for the dash of another header once names are upper-cased (CVE-2015-0219).
                if b"_" not in name:
                    pairs.append((name.decode("latin-1").lower(), value.decode("latin-1")))
        http_version = self.clientproto.partition(b"/")[2].decode("ascii", "replace")
        fault = host_fault(http_version, [value for name, value in pairs if name == "host"], authority)
        if fault is not None:
            self.respond_refusal(refusals.bad_request(fault))
            return
        if authority is not None:
            pairs = [pair for pair in pairs if pair[0] != "host"] + [("host", authority.decode("latin-1"))]
        peer, host = self.channel.getPeer(), self.channel.getHost()
        self.head = Head(
            method=self.method.decode("ascii", "replace"),
            path=unquote_to_bytes(raw_path),
            query=query.decode("ascii"),
            http_version=http_version,
            headers=pairs,
            caller=caller(
                str(getattr(peer, "host", "")),
                dict(pairs),
                scheme="https" if self.isSecure() else "http",
                trusted_proxies=self.server.trusted_proxies,
            ),
            server=(str(getattr(host, "host", "")), int(getattr(host, "port", 0))),
        )
        self.server.exchange_begins(self)

    def drop_body(self) -> None:
        """Nobody will read it."""
        self.body, self.content = b"", BytesIO()
        self.release_upload()

    def release_upload(self) -> None:
        """Give the memory of the body back to the node's budget."""
        self.server.release_upload(self._body_bytes)
        self._body_bytes = 0

    # -- The exchange

    @property
    def gone(self) -> bool:
        """The client left; whatever is answered is dropped. May be read from any thread."""
        return self._gone

    def belongs_to(self, caller: str) -> None:
        """Whose turns at the event loop the connection takes from now on."""
        if self.channel.transport is not None:
            self.channel.transport.belongs_to(caller)

    def on_gone(self, callback: Callable[[], object]) -> None:
        """Call back once if the client leaves before the answer is complete."""
        self._gone_callbacks.append(callback)

    def respond_refusal(self, refusal: Refusal) -> None:
        self.respond(
            Answer(refusal.status, refusal.reason, list(refusal.all_headers), refusal.body, close=refusal.close)
        )

    def respond(self, answer: Answer) -> None:
        """Send the answer; dropped if the client left. Never called twice."""
        if self._gone or self.finished:
            if answer.file is not None:
                answer.file.close()
            return
        if answer.close or self.server.is_draining:
            self.channel.persistent = 0
        # Twisted would look at each of the head's sixty parts several times: it is told that this is done.
        self.code, self.startedWriting = answer.status, 1
        self.channel.write(self._head_of(answer))
        self._file = answer.file
        if self.method == b"HEAD" or answer.status in NO_BODY_STATUSES:
            self._close_file()
        else:
            self.write(answer.body)
        if self._file is None:
            self.finish()
        else:
            self.send_more()

    def _head_of(self, answer: Answer) -> bytes:
        own = {"Date": _http_date()}  # what only the connection knows, whatever the application says of it
        if answer.status not in NO_BODY_STATUSES:
            own["Content-Length"] = str(len(answer.body) if answer.file is None else answer.size)
        if not self.channel.persistent:
            own["Connection"] = "close"
        headers = [pair for pair in answer.headers if pair[0].title() not in own]
        return head_of(answer.status, answer.reason, [*headers, *own.items()])

    def send_more(self) -> None:
        """Go on with a spooled body as far as the client takes it; the channel calls again when it took that."""
        while self._file is not None and not self._gone and not self.channel.is_write_paused:
            chunk = self._file.read(server_limits.RESPONSE_CHUNK_BYTES)
            if not chunk:
                self._close_file()
                self.finish()
                return
            self.write(chunk)

    def finish(self) -> None:
        transport = self.channel.transport
        super().finish()
        transport.flush()
        self._ended(client_gone=False)

    def connectionLost(self, reason: Any) -> None:
        self._gone = True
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
                status=self.code,
                response_bytes=self.sentLength,
                seconds=time.monotonic() - self._started_at,
                client_gone=client_gone,
            )


class OrbitChannel(http.HTTPChannel):
    """One HTTP connection. All its time limits are one deadline, looked at by the server's tick."""

    requestFactory = OrbitRequest
    transport: Any  # None once it was given away

    def __init__(self) -> None:
        super().__init__()
        self.is_refused = False
        self.is_write_paused = False
        self.is_processing = False
        self._opened_at = self.waiting_since = time.monotonic()
        self._head_begun = False
        self._deadline: float | None = self._opened_at + server_limits.HEAD_SECONDS
        self._request_at = self._opened_at
        self._paused_at = 0.0
        self._lingered_bytes = 0

    @property
    def target(self) -> bytes:
        """The request target of the head that was just read."""
        return self._path

    # -- Life of the connection

    def connectionMade(self) -> None:
        super().connectionMade()
        self.factory.server.channels.add(self)

    def connectionLost(self, reason: Any) -> None:
        self.factory.server.channels.discard(self)
        if self.is_refused:
            for request in self.requests:
                request.release_upload()
        super().connectionLost(reason)

    def leave_for_websocket(self) -> Any:
        """Give the transport away: nothing of this channel applies to it any more."""
        self.factory.server.channels.discard(self)
        self._deadline = None
        transport, self.transport = self.transport, None
        # The channel is still registered as the transport's producer; while it is, another one is ignored.
        transport.unregisterProducer()
        return transport

    # -- Reading

    def dataReceived(self, data: bytes) -> None:
        if self.is_refused:
            self._lingered_bytes += len(data)
            if self._lingered_bytes > server_limits.LINGER_BYTES:
                self.transport.abortConnection()
            return
        if not self.is_processing and not self._head_begun:
            self._head_begun = True
            now = time.monotonic()
            self._request_at = now
            self._deadline = now + server_limits.HEAD_SECONDS
        super().dataReceived(data)

    def lineReceived(self, line: bytes) -> None:
        if not self.is_refused:
            super().lineReceived(line)

    def rawDataReceived(self, data: bytes) -> None:
        if not self.is_refused:
            super().rawDataReceived(data)

    def lineLengthExceeded(self, line: bytes) -> None:
        self.refuse(refusals.bad_request("the head of the request is too large"))

    def allHeadersReceived(self) -> None:
        self._deadline = self._request_at + server_limits.REQUEST_SECONDS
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
        super().requestDone(request)  # goes on with what was pipelined

    # -- Refusing

    def refuse(self, refusal: Refusal) -> None:
        """Answer before the request is complete, read no more of it, close.

        The connection is closed for writing only; what still arrives is dropped for a moment. Closing it at once would
        make the kernel answer the rest of the body with a reset, which destroys the answer before the client reads it.
        """
        if self.is_refused or self.transport is None:
            return
        self.is_refused = True
        self.persistent = 0
        self._deadline = time.monotonic() + server_limits.LINGER_SECONDS
        telemetry.refused(refusal)
        self._networkProducer.unregisterProducer()
        self.transport.write(refusal.message)
        self.transport.resumeProducing()
        self.transport.loseWriteConnection()

    def leave(self, refusal: Refusal) -> None:
        """The node goes down: refuse a request that is still being sent, close if there is none."""
        if self.is_refused or self.is_processing or self.transport is None:
            return
        if self._head_begun:
            self.refuse(refusal)
        else:
            self.is_refused = True
            self.loseConnection()

    def _respondToBadRequestAndDisconnect(self) -> None:
        self.refuse(refusals.bad_request("the request is not valid HTTP"))

    def _send100Continue(self) -> None:
        if not self.is_refused:
            super()._send100Continue()

    # -- Time

    def check(self, now: float) -> None:
        """Enforce the deadlines; called by the server's tick with the monotonic clock."""
        if self.transport is None:
            return
        if self.is_write_paused and now - self._paused_at > server_limits.UNREAD_RESPONSE_SECONDS:
            self.transport.abortConnection()
        elif self._deadline is not None and now > self._deadline:
            if self.is_refused:
                self.transport.abortConnection()
            elif self._head_begun:
                self.refuse(refusals.too_slow(server_limits.REQUEST_SECONDS))
            else:
                self._deadline = now + server_limits.LINGER_SECONDS
                self.is_refused = True
                self.loseConnection()

    # -- Writing: the transport tells when the client stops reading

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


_date_cache = (0, "")


def _http_date() -> str:
    """The `Date` header, made once a second."""
    global _date_cache
    second = int(time.time())
    if _date_cache[0] != second:
        _date_cache = (second, format_datetime(datetime.fromtimestamp(second, UTC), usegmt=True))
    return _date_cache[1]
