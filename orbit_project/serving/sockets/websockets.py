"""Adds limits, timeouts and flow control to Daphne's WebSocket protocol, so that no peer can exhaust the server.

Received messages wait for the application in an `Inbox`. While that is full, the socket is not read.

`ReadReceipts` learns how much the peer has read. Kernels and proxies buffer megabytes, so a writable socket does not
mean that a new message would arrive soon. Each ping carries the number of bytes that were sent before it, and the pong
repeats that number.
"""

import asyncio
import contextlib
import time
from collections.abc import Callable
from typing import Any, Protocol

from autobahn.util import encode_truncate
from daphne.ws_protocol import WebSocketFactory, WebSocketProtocol

from orbit_project.serving import server_limits, telemetry
from orbit_project.serving.http import refusals
from orbit_project.serving.http.refusals import Refusal
from tasks_app import limits
from tasks_app.errors import InvalidArgument, Unavailable

CLOSE_NO_CODE, CLOSE_DROPPED, CLOSE_NOT_TEXT, CLOSE_INTERNAL, CLOSE_SILENT = 1005, 1006, 1007, 1011, 4408
INBOX_FRAMES_MAX = limits.INBOUND_FRAMES_IN_FLIGHT_MAX
INBOX_BYTES_MAX = 2 * limits.FRAME_BYTES_MAX  # 64 of the longest frames would be 64 MiB for each connection
CLOSE_HANDSHAKE_SECONDS = 2
_CLOSE_NORMAL = 1000
_CLOSE_REASON_BYTES_MAX = 123  # A close frame has at most 125 bytes, two of which are the code.

FIRST_PONG_SECONDS = 2.0  # Without a first pong in this time, the peer is assumed not to answer pings.


class WebSocketServer(Protocol):
    silence_seconds: float
    websockets: set[OrbitWebSocket]

    def protocol_disconnected(self, protocol: OrbitWebSocket) -> None: ...


class Inbox(asyncio.Queue[dict[str, Any]]):
    def __init__(self, protocol: OrbitWebSocket) -> None:
        super().__init__()
        self._protocol = protocol
        self._held_bytes = 0

    @property
    def is_full(self) -> bool:
        return self.qsize() >= INBOX_FRAMES_MAX or self._held_bytes >= INBOX_BYTES_MAX

    def _put(self, item: dict[str, Any]) -> None:
        super()._put(item)
        self._held_bytes += _length_of(item)

    def _get(self) -> dict[str, Any]:
        message: dict[str, Any] = super()._get()
        self._held_bytes -= _length_of(message)
        if not self.is_full:
            self._protocol.resume_reading()
        return message


def _length_of(message: dict[str, Any]) -> int:
    return len(message.get("bytes") or message.get("text") or "")


class OrbitWebSocket(WebSocketProtocol):
    """`OrbitServer.upgrade` sets its `server` and `caller`.

    Data is *unsent* while the transport's buffer is full, and *unread* until a pong confirms it.
    """

    server: WebSocketServer
    state: int
    application_queue: Inbox | None = None  # from the end of a valid handshake on

    def __init__(self) -> None:
        super().__init__()
        self.last_activity_at = self.last_ping_at = time.monotonic()
        self.is_reading_paused = False
        self._unsent_since: float | None = None
        self._unsent_bytes = 0
        self._writable = asyncio.Event()
        self._writable.set()
        self.is_disconnected = False
        self._closed_by_server: tuple[int, str] | None = None  # the first code and reason, unless the peer was first
        self.receipts = ReadReceipts(self.sendPing)

    def sendHttpErrorResponse(self, code: int, reason: str, responseHeaders: Any = None) -> None:
        headers = [(str(name), str(value)) for name, value in responseHeaders or ()]
        error = InvalidArgument(reason) if code < 500 else Unavailable(reason)
        refusal = Refusal(code if 400 <= code < 600 else 400, error, headers=headers)
        telemetry.refused(refusal)
        self.sendData(refusal.encode())

    def onOpenHandshakeTimeout(self) -> None:
        self.openHandshakeTimeoutCall = None
        self._refuse_handshake(refusals.unavailable("the handshake took too long"))

    def _refuse_handshake(self, refusal: Refusal) -> None:
        if self.state != self.STATE_CONNECTING:
            return
        telemetry.refused(refusal)
        self.wasNotCleanReason = "the handshake was refused"
        self.sendData(refusal.encode())
        self.dropConnection(abort=False)

    def onOpen(self) -> None:
        super().onOpen()
        self.last_activity_at = self.last_ping_at = time.monotonic()
        self.transport.registerProducer(self, True)

    def connectionLost(self, reason: Any = None) -> None:
        self.is_disconnected = True
        self.receipts.stop()
        self._writable.set()
        super().connectionLost(reason)
        self.server.websockets.discard(self)

    def onClose(self, wasClean: bool, code: int | None, reason: str | None) -> None:
        self.server.protocol_disconnected(self)
        if self.application_queue is not None:
            message = {"type": "websocket.disconnect", "code": code or CLOSE_NO_CODE}
            # `closed_by_server` is not part of ASGI. It tells the application why this side has closed the connection.
            self.application_queue.put_nowait(message | {"closed_by_server": self._closed_by_server})

    def check(self, now: float) -> None:
        """Replaces Daphne's checks, which use the wall clock."""
        if self.state != self.STATE_OPEN:
            return
        unsent_for_too_long = self._unsent_since is not None and now - self._unsent_since > limits.UNSENT_SECONDS_MAX
        # While this side does not read, it sees no pongs or frames. Their absence is then not the peer's fault.
        is_reading = not self.is_reading_paused
        unread_for_too_long = is_reading and self.receipts.is_stalled(now)
        if unsent_for_too_long or unread_for_too_long:
            self._abort("the peer has not read its data for too long")
        elif is_reading and now - self.last_activity_at > self.server.silence_seconds:
            self.serverClose(CLOSE_SILENT, "the peer is not responding")
        elif now - self.last_ping_at >= limits.PING_SECONDS:
            self.last_ping_at = now
            self.receipts.ping()

    def onFrameEnd(self) -> Any:
        # Whole frames count, pongs included; a frame that trickles in does not.
        self.last_activity_at = time.monotonic()
        return super().onFrameEnd()

    def onPong(self, payload: bytes) -> None:
        self.receipts.on_pong(payload)

    def onMessage(self, payload: bytes, isBinary: bool) -> None:
        if self.application_queue is None or self.state != self.STATE_OPEN:
            return
        if isBinary:
            message: dict[str, Any] = {"type": "websocket.receive", "bytes": payload}
        else:
            try:
                message = {"type": "websocket.receive", "text": payload.decode("utf-8")}
            except UnicodeDecodeError:
                self.serverClose(CLOSE_NOT_TEXT, "a text frame is not UTF-8")
                return
        self.application_queue.put_nowait(message)
        if self.application_queue.is_full and not self.is_reading_paused:
            self.is_reading_paused = True
            self.transport.pauseProducing()  # This stops reading. The method of that name below is about writing.

    def resume_reading(self) -> None:
        if self.is_reading_paused and not self.is_disconnected:
            self.is_reading_paused = False
            self.last_activity_at = time.monotonic()
            self.transport.resumeProducing()

    # -- Writing: this object is the transport's producer, which is how it learns that the client does not read

    def pauseProducing(self) -> None:
        if self._unsent_since is None:
            self._unsent_since = time.monotonic()
            self._unsent_bytes = 0
            self._writable.clear()

    def resumeProducing(self) -> None:
        self._unsent_since = None
        self._writable.set()

    def stopProducing(self) -> None:
        self._writable.set()

    def sendData(self, data: bytes, sync: bool = False, chopsize: int | None = None) -> None:
        """Writes directly to the transport. Autobahn's version formats an unused log line for every frame."""
        if self._unsent_since is not None:
            self._unsent_bytes += len(data)
            if self._unsent_bytes > limits.UNSENT_BYTES_MAX:
                self._abort("too much unsent data")
                return
        self.receipts.sent_bytes += len(data)
        self.transport.write(data)

    def sendCloseFrame(self, code: int | None = None, reasonUtf8: bytes | None = None, isReply: bool = False) -> None:
        if self.state == self.STATE_OPEN and not isReply:
            self._closed_by_server = (code or _CLOSE_NORMAL, (reasonUtf8 or b"").decode(errors="ignore"))
        super().sendCloseFrame(code, reasonUtf8, isReply)
        # Sending the frame can make `sendData` abort the connection, which sets `droppedByMe`. Autobahn does not notice
        # that, and sets the state to CLOSING although the connection is closed already.
        if self.droppedByMe:
            self.state = self.STATE_CLOSED

    def dataReceived(self, data: bytes) -> None:
        # Autobahn's version also formats an unused log line for each call.
        self._dataReceived(data)

    def _abort(self, reason: str) -> None:
        """Drop the connection without a closing handshake, which this client would not read."""
        self.wasClean = False
        self.wasNotCleanReason = reason
        self._closed_by_server = self._closed_by_server or (CLOSE_DROPPED, reason)
        telemetry.websocket_aborted(self.caller.address, reason)
        self.dropConnection(abort=True)

    async def send(self, message: dict[str, Any]) -> None:
        kind = message["type"]
        if kind == "websocket.send" and self._unsent_since is not None:
            await self._writable.wait()
        if self.is_disconnected:
            return
        if kind == "websocket.close":
            self.serverClose(message.get("code"), message.get("reason"))
            return
        # An accept is valid only during the handshake, and data only afterwards. Daphne's `handle_reply` sends either.
        required_state = self.STATE_CONNECTING if kind == "websocket.accept" else self.STATE_OPEN
        if self.state == required_state:
            self.handle_reply(message)

    def serverClose(self, code: int | None = None, reason: str | None = None) -> None:
        """Unlike Autobahn's `sendClose`, this allows any code, and can refuse a handshake."""
        if self.state == self.STATE_CONNECTING:
            self._refuse_handshake(refusals.of_handshake(code, reason))
            self.server.protocol_disconnected(self)
        else:
            reason_bytes = encode_truncate(reason or "", _CLOSE_REASON_BYTES_MAX)
            self.sendCloseFrame(code=code or _CLOSE_NORMAL, reasonUtf8=reason_bytes or None)

    def handle_exception(self, exception: BaseException) -> None:
        if self.state == self.STATE_CONNECTING:
            self._refuse_handshake(Refusal(500, Unavailable("the handshake failed")))
        else:
            self.serverClose(CLOSE_INTERNAL, "internal error")


class OrbitWebSocketFactory(WebSocketFactory):
    protocol = OrbitWebSocket

    def __init__(self, server: WebSocketServer) -> None:
        super().__init__(server, server="")
        self.setProtocolOptions(
            versions=[13],  # only RFC 6455, and none of its drafts
            webStatus=False,
            utf8validateIncoming=False,  # decoded once, in onMessage
            failByDrop=False,  # a close code instead of a bare reset
            openHandshakeTimeout=server_limits.HANDSHAKE_SECONDS,
            closeHandshakeTimeout=CLOSE_HANDSHAKE_SECONDS,
            perMessageCompressionAccept=lambda offers: None,  # declines compression
            allowNullOrigin=True,  # the application checks origins, because it has the settings
        )


class ReadReceipts:
    def __init__(self, send_ping: Callable[[bytes], None]) -> None:
        self.sent_bytes = 0  # The connection adds each write to this.
        self._send_ping = send_ping
        self._pinged_bytes = 0
        self._read_bytes = 0  # `sent_bytes` at the latest ping that the peer has answered
        self._has_pong = False
        self._is_counting = True  # False while the peer does not answer pings, so that senders do not wait for it
        self._changed = asyncio.Event()
        self._waiting_since: float | None = None

    def is_stalled(self, now: float) -> bool:
        return self._waiting_since is not None and now - self._waiting_since > limits.UNREAD_SECONDS_MAX

    async def wait_for_reader(self) -> None:
        """Waits until less than `UNREAD_BYTES_MAX` are on their way to the peer. Call it before sending bulk data."""
        while self._is_counting:
            # The first ping finds out whether the peer answers at all. After that, pinging at half the limit lets the
            # pong arrive before the sender has to wait.
            is_first_ping = self._pinged_bytes == 0
            if is_first_ping or self.sent_bytes - self._pinged_bytes >= limits.UNREAD_BYTES_MAX // 2:
                self.ping()
            if self.sent_bytes - self._read_bytes < limits.UNREAD_BYTES_MAX:
                return
            self._changed.clear()
            self._waiting_since = self._waiting_since or time.monotonic()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(None if self._has_pong else FIRST_PONG_SECONDS):
                    await self._changed.wait()
            if not self._has_pong:
                self.stop()

    def ping(self) -> None:
        self._pinged_bytes = self.sent_bytes
        self._send_ping(b"%d" % self.sent_bytes)

    def on_pong(self, payload: bytes) -> None:
        """Records how much the peer has read. Ignores pongs that answer no ping, which may have any payload."""
        if payload.isdigit() and self._read_bytes < int(payload) <= self._pinged_bytes:
            self._read_bytes = int(payload)
            self._has_pong = self._is_counting = True
            self._wake()

    def stop(self) -> None:
        """Ends all waits, until a pong shows that the peer does answer."""
        self._is_counting = False
        self._wake()

    def _wake(self) -> None:
        self._waiting_since = None
        self._changed.set()
