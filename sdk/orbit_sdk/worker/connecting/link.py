"""Keeps a worker connected, and carries frames between its protocol and the WebSocket.

`Link.run` ends when the server confirms a drain with `drained`. A draining worker without a connection stops as soon as
leaving would lose no result.
"""

import asyncio
import contextlib
import math
from collections.abc import Callable

from websockets.asyncio.client import ClientConnection
from websockets.exceptions import ConnectionClosed

from orbit_sdk.client.repeating import jittered
from orbit_sdk.worker.connecting.handshake import (
    CLOSE_SECONDS,
    OPEN_SECONDS,
    PROTOCOL_ERROR,
    ConnectionFailure,
    Connector,
)
from orbit_sdk.worker.session.connection import ConnectionState
from orbit_sdk.worker.session.lease_clock import elapsed
from orbit_sdk.worker.session.messages import ProtocolViolation
from orbit_sdk.worker.session.protocol import State, WorkerProtocol

SEND_SECONDS_MAX = 10.0  # If a send blocks for this long, the connection is presumed dead.
RECONNECT_SECONDS_MIN, RECONNECT_SECONDS_MAX = 0.1, 10.0
# The server sends `drained` only once an abandoned attempt's lease has expired, so the wait is limited.
DRAINED_SECONDS = 1.0
HANDSHAKE_POLL_SECONDS = 0.2
_NORMAL_CLOSES = (1000, 1001, 1012)  # The close codes for a normal closure, going away, and a restart.


class Link:
    """Connects and reconnects during one run of a worker. It belongs to the event loop that creates it."""

    def __init__(
        self,
        protocol: WorkerProtocol,
        connector: Connector,
        *,
        on_welcome: Callable[[], None],
        on_frame: Callable[[], None],
        on_writer_done: Callable[[asyncio.Task[None]], None],
    ) -> None:
        self._protocol = protocol
        self._connector = connector
        self._on_welcome = on_welcome
        self._on_frame = on_frame
        self._on_writer_done = on_writer_done
        self._loop = asyncio.get_running_loop()
        self._frames_due = asyncio.Event()
        self._review_timer: asyncio.TimerHandle | None = None
        self._exiting = asyncio.Event()
        self._connection: ClientConnection | None = None
        self._sending_since: float | None = None
        self._awaits_drained = False

    async def run(self) -> None:
        """Stay connected until the worker has drained or `exit` is called. Raises WorkerRefused."""
        failures = 0
        while not self._exiting.is_set():
            try:
                await self._serve_connection()
                failures = 0
            except ConnectionFailure as failure:
                failures = 1 if self._protocol.connection.is_established else failures + 1
                self._connector.on_failure(failure)
            finally:
                self._protocol.disconnected()
            if self._exiting.is_set() or (self._protocol.draining and self._protocol.idle):
                return
            if self._protocol.is_drained:
                # Handlers that have lost their lease still run, but they need no connection.
                await self._exiting.wait()
                return
            delay = jittered(max(1, failures), first=RECONNECT_SECONDS_MIN, longest=RECONNECT_SECONDS_MAX)
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._exiting.wait(), delay)
            if not self._exiting.is_set():
                await self._connector.choose_node()

    def wake_writer(self) -> None:
        self._frames_due.set()

    def reconnect(self) -> None:
        if self._connection is None:
            # A handshake with the outdated `hello` may be in progress. Wait for that connection, and then drop it.
            self._loop.call_later(HANDSHAKE_POLL_SECONDS, self.reconnect)
        else:
            self._abort_connection()

    def exit(self) -> None:
        self._exiting.set()
        self._frames_due.set()
        self._loop.call_later(CLOSE_SECONDS, self._abort_connection)  # In case the closing handshake hangs.

    def exit_if_nothing_to_drain(self) -> None:
        if self._protocol.draining and self._connection is None and self._protocol.idle:
            self.exit()

    def abort_if_dead(self, now: float) -> None:
        cannot_send = self._sending_since is not None and now - self._sending_since > SEND_SECONDS_MAX
        if self._connection is not None and (cannot_send or self._protocol.connection.is_silent(now)):
            self._abort_connection()

    def _abort_connection(self) -> None:
        if self._connection is not None:
            self._connection.transport.abort()

    async def _serve_connection(self) -> None:
        """Return after an intended close, and raise ConnectionFailure otherwise."""
        websocket = await self._connector.open()
        writer: asyncio.Task[None] | None = None
        try:
            await self._greet(websocket)
            self._connection = websocket
            writer = asyncio.ensure_future(self._write(websocket))
            writer.add_done_callback(self._on_writer_done)
            self._frames_due.set()
            while True:
                self._receive(await websocket.recv())
                self._frames_due.set()
        except ConnectionClosed as closed:
            self._raise_unless_intended(closed)
        except TimeoutError as error:
            raise ConnectionFailure("timed out waiting for welcome") from error
        except ProtocolViolation as violation:
            raise ConnectionFailure(str(violation), PROTOCOL_ERROR) from violation
        finally:
            self._connection = None
            if writer is not None:
                writer.cancel()
            with contextlib.suppress(ConnectionClosed):
                await websocket.close()

    async def _greet(self, websocket: ClientConnection) -> None:
        hello = self._protocol.connected(elapsed())
        await websocket.send(hello)
        async with asyncio.timeout(OPEN_SECONDS):
            while not self._protocol.connection.is_established:
                self._receive(await websocket.recv())
        self._connector.on_welcome()
        self._on_welcome()

    def _raise_unless_intended(self, closed: ConnectionClosed) -> None:
        done = self._is_done()
        close_frame = closed.rcvd
        if close_frame is None:
            if not done:
                raise ConnectionFailure(str(closed.__cause__ or "closed without a close frame")) from closed
        elif not done or close_frame.code not in _NORMAL_CLOSES:
            reason = f"{close_frame.code} {close_frame.reason}".strip()
            raise ConnectionFailure(reason, close_frame.code) from closed

    def _receive(self, frame: str | bytes) -> None:
        if not isinstance(frame, str):
            raise ProtocolViolation("unexpected binary frame")
        self._protocol.receive(frame, elapsed())
        self._on_frame()

    def _is_done(self) -> bool:
        if self._exiting.is_set() or self._protocol.is_drained:
            return True
        is_server_stopping = self._protocol.connection.state is ConnectionState.NODE_DRAINING
        return is_server_stopping and self._protocol.idle

    async def _write(self, websocket: ClientConnection) -> None:
        with contextlib.suppress(ConnectionClosed):
            while True:
                await self._frames_due.wait()
                self._frames_due.clear()
                for frame in self._protocol.frames(elapsed()):
                    self._sending_since = elapsed()
                    await websocket.send(frame)
                self._sending_since = None
                self._schedule_review()
                if self._is_done():
                    await websocket.close()
                    return
                self._limit_wait_for_drained()

    def _limit_wait_for_drained(self) -> None:
        is_drain_acknowledged = self._protocol.state is State.DRAIN_ACKNOWLEDGED
        if is_drain_acknowledged and self._protocol.idle and not self._awaits_drained:
            self._awaits_drained = True
            self._loop.call_later(DRAINED_SECONDS, self.exit)

    def _schedule_review(self) -> None:
        """Wake the writer when the protocol next reviews its reserve, which it does not do during a backoff."""
        review_at = max(self._protocol.offers.review_at, self._protocol.connection.retry_at)
        if self._review_timer is None and review_at < math.inf:
            self._review_timer = self._loop.call_later(review_at - elapsed(), self._on_review_due)

    def _on_review_due(self) -> None:
        self._review_timer = None
        self._frames_due.set()
