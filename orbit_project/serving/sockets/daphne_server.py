"""The embedded HTTP and WebSocket server: Daphne's `Server` with connection limits.

Unlike in Daphne, HTTP goes to `front/router.py` instead of through ASGI, timeouts use the monotonic clock, connections
are limited, shutdown does not wait for uploads, and clients cannot set Daphne's own headers.
"""

import asyncio
import contextlib
import socket
import time
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Any

from orbit_project.serving.sockets.event_loop import LOOP, PromptConnection  # installs the reactor, and so comes first

# isort: split

from daphne.server import Server
from twisted.internet import reactor, tcp
from twisted.logger import globalLogBeginner
from twisted.web import http

from lifecycle_app.limits import NODE_CONNECTIONS_MAX
from orbit_project.config.configuration import Configuration
from orbit_project.serving import server_limits, telemetry
from orbit_project.serving.http import refusals
from orbit_project.serving.processes.supervisor import Receiver
from orbit_project.serving.server_limits import connections_allowed
from orbit_project.serving.sockets.http_channel import OrbitChannel, OrbitRequest
from orbit_project.serving.sockets.library_hooks import require_hooks
from orbit_project.serving.sockets.websockets import Inbox, OrbitWebSocket, OrbitWebSocketFactory
from tasks_app import limits

APPLICATION_CLOSE_SECONDS = 10  # how long an application may keep running after its connection has closed
CLOSE_RESTART = 1012  # the WebSocket close code "Service Restart"
DAPHNE_HEADER = b"daphne-root-path"  # Daphne would take the path prefix from it.

AsgiApplication = Callable[[dict[str, Any], Callable[[], Awaitable[Any]], Callable[[Any], Awaitable[None]]], Any]


class OrbitPort(tcp.Port):
    """Accepts a few connections per loop iteration. Twisted would accept hundreds and delay all other work."""

    transport = PromptConnection

    def doRead(self) -> None:
        self.numberAccepts = server_limits.ACCEPTS_PER_TURN
        super().doRead()
        self._accept_only_with_spare()

    def _accept_only_with_spare(self) -> None:
        """Accepts connections only while Twisted has its spare file descriptor, and otherwise tries to replace it.

        In a shortage, Twisted closes the spare to turn clients away. If another thread takes the freed descriptor,
        Twisted never gets a spare again, and calls `accept` in a busy loop.
        """
        if tcp._reservedFD.available():
            self.startReading()
        else:
            self.stopReading()
            LOOP.call_later(server_limits.TICK_SECONDS, self._replace_spare)

    def _replace_spare(self) -> None:
        if self.connected and not self.disconnecting:
            try:
                tcp._reservedFD.reserve()
            except OSError as error:  # Twisted handles only the limit of the process, not that of the system.
                telemetry.accept_failed(error)
            self._accept_only_with_spare()


class OrbitFactory(http.HTTPFactory):
    protocol = OrbitChannel

    def __init__(self, server: OrbitServer) -> None:
        super().__init__(timeout=None)
        self.server = server

    def buildProtocol(self, addr: Any) -> OrbitChannel | None:
        return super().buildProtocol(addr) if self.server.has_room() else None

    def log(self, request: http.Request) -> None:
        """Turns off Twisted's access log. `telemetry.access` writes Orbit's."""


class OrbitServer(Server):
    """Everything here runs in the thread that calls `serve`. `front` gets every complete HTTP request."""

    def __init__(
        self,
        configuration: Configuration,
        *,
        front: Callable[[OrbitRequest], None],
        websocket_application: AsgiApplication,
        message_bytes_max: Mapping[bytes, int],
    ) -> None:
        require_hooks()
        # Daphne requires an endpoint, but never opens this one: `listen` or `take_from` supplies the connections.
        super().__init__(websocket_application, endpoints=["unused"], signal_handlers=False, server_name="")
        self.silence_seconds = configuration.silence_timeout_ms / 1000
        self.trusted_proxies = configuration.trusted_proxies
        self.front = front
        self.is_draining = False
        self.channels: set[OrbitChannel] = set()
        self.websockets: set[OrbitWebSocket] = set()
        self.exchanges: set[OrbitRequest] = set()  # complete requests without an answer; a drain waits for them
        self.uploads_bytes = 0  # of all request bodies in memory
        self.each_tick: list[Callable[[], None]] = []  # called every `TICK_SECONDS`
        self._message_bytes_max = message_bytes_max
        self._connections_max = connections_allowed(server_limits.CONNECTIONS_MAX, others=NODE_CONNECTIONS_MAX)
        self._applications: dict[OrbitWebSocket, asyncio.Task[None]] = {}
        self._port: Any = None
        self._ws_factory = OrbitWebSocketFactory(self)

    @property
    def connection_count(self) -> int:
        return len(self.channels) + len(self.websockets)

    def _connections(self) -> list[OrbitChannel | OrbitWebSocket]:
        return [*self.channels, *self.websockets]

    def listen(self, listener: socket.socket) -> None:
        # The reactor duplicates the descriptor, so this one is closed. The duplicate shares the non-blocking flag.
        with listener:
            listener.setblocking(False)
            listener.listen(server_limits.LISTEN_BACKLOG)
            factory = OrbitFactory(self)
            self._port = OrbitPort._fromListeningDescriptor(reactor, listener.fileno(), listener.family, factory)
            self._port.startListening()

    def take_from(self, receiver: Receiver, *, on_gone: Callable[[], None]) -> None:
        """Serves the connections that a supervisor accepts, and calls `on_gone` when the supervisor exits."""
        factory = OrbitFactory(self)

        def take() -> None:
            try:
                connection = receiver.take(self.connection_count)
            except EOFError:
                LOOP.remove_reader(receiver.channel)
                on_gone()
                return
            if connection is not None:
                with connection, contextlib.suppress(OSError):  # the client may have left already
                    PromptConnection._fromConnectedSocket(connection.fileno(), connection.family, factory, reactor)

        LOOP.add_reader(receiver.channel, take)
        self.each_tick.append(lambda: receiver.report(self.connection_count))
        receiver.report(self.connection_count)

    def serve(self, main: Awaitable[None]) -> None:
        """Runs the event loop until `main` ends, and then closes all connections."""
        asyncio.set_event_loop(LOOP)
        globalLogBeginner.beginLoggingTo([_log_twisted_failure], redirectStandardIO=False, discardBuffer=True)
        running = LOOP.create_task(self._run(main))
        reactor.run(installSignalHandlers=False)
        running.result()

    async def _run(self, main: Awaitable[None]) -> None:
        ticker = LOOP.create_task(self._tick())
        try:
            await main
        finally:
            ticker.cancel()
            if self._port is not None:
                try:
                    await self._port.stopListening().asFuture(LOOP)
                except Exception as error:  # The process would never exit if the reactor were not stopped below.
                    telemetry.role_failed("listener", error)
            for connection in self._connections():
                connection.transport.abortConnection()
            for task in self._applications.values():
                task.cancel()
            await asyncio.sleep(0)  # Lets the canceled tasks run once.
            reactor.stop()

    def close_connections(self) -> None:
        for channel in list(self.channels):
            channel.refuse_or_close(refusals.draining())
        for websocket in list(self.websockets):
            websocket.serverClose(CLOSE_RESTART, "the node is shutting down")

    async def _tick(self) -> None:
        while True:
            await asyncio.sleep(server_limits.TICK_SECONDS)
            now = time.monotonic()
            checks: list[Callable[[], None]] = [partial(connection.check, now) for connection in self._connections()]
            for callback in (*self.each_tick, *checks):
                try:
                    callback()
                except Exception as error:  # The timeouts of all other connections depend on this loop.
                    telemetry.role_failed("tick", error)

    def has_room(self) -> bool:
        """Returns whether a new connection fits. At the limit, it closes the longest idle channel to make room."""
        if self.connection_count < self._connections_max:
            return True
        idle = [channel for channel in self.channels if not channel.is_processing]
        if idle:
            min(idle, key=lambda channel: channel.waiting_since).transport.abortConnection()
        return bool(idle)

    def upgrade(self, request: OrbitRequest) -> None:
        """Hands the connection over to a WebSocket protocol, which parses the handshake again."""
        channel: OrbitChannel = request.channel
        protocol = self._ws_factory.buildProtocol(channel.getPeer())
        protocol.server, protocol.caller = self, request.head.caller
        protocol._raw_query_string = request.head.query.encode("ascii")
        handshake = _handshake_bytes(request)

        request.release_upload()
        self.exchanges.discard(request)

        transport = channel.detach_transport()
        self.websockets.add(protocol)
        transport.protocol = protocol
        protocol.makeConnection(transport)
        bytes_max = self._message_bytes_max.get(request.head.path, limits.FRAME_BYTES_MAX)
        protocol.maxFramePayloadSize = protocol.maxMessagePayloadSize = bytes_max
        protocol.dataReceived(handshake)
        transport.resumeProducing()

    def protocol_connected(self, protocol: OrbitWebSocket) -> None:
        """Does nothing, because `upgrade` tracks the connection."""

    def protocol_disconnected(self, protocol: OrbitWebSocket) -> None:
        task = self._applications.get(protocol)
        if task is not None and not task.done():
            LOOP.call_later(APPLICATION_CLOSE_SECONDS, task.cancel)

    def create_application(self, protocol: OrbitWebSocket, scope: dict[str, Any]) -> Inbox:
        inbox = Inbox(protocol)
        scope = {
            **scope,
            "asgi": {"version": "3.0"},
            "root_path": "",
            "scheme": "wss" if protocol.caller.scheme == "https" else "ws",
            "client": [protocol.caller.address, 0],
            # Orbit's addition to ASGI. An application awaits it before sending much data to a slow client.
            "wait_for_reader": protocol.receipts.wait_for_reader,
        }
        task = self._applications[protocol] = LOOP.create_task(self.application(scope, inbox.get, protocol.send))
        task.add_done_callback(partial(self._application_ended, protocol))
        return inbox

    def _application_ended(self, protocol: OrbitWebSocket, task: asyncio.Task[None]) -> None:
        del self._applications[protocol]
        if not task.cancelled() and (error := task.exception()) is not None:
            telemetry.websocket_failed(error)
            if not protocol.is_disconnected:
                protocol.handle_exception(error)


def _handshake_bytes(request: OrbitRequest) -> bytes:
    lines = [request.method + b" " + request.uri + b" HTTP/1.1"]
    for name, values in request.requestHeaders.getAllRawHeaders():
        if name.lower() != DAPHNE_HEADER:
            lines.append(name + b": " + b",".join(values))
    return b"\r\n".join(lines) + b"\r\n\r\n"


def _log_twisted_failure(event: dict[str, Any]) -> None:
    if failure := event.get("log_failure"):
        if event.get("log_source") is tcp._reservedFD:  # It could not replace its spare file descriptor.
            telemetry.accept_failed(failure.value)
        else:
            telemetry.twisted_failed(failure.getTraceback())
