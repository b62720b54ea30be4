"""The TCP endpoint of storage nodes (`ORBIT_NODE_ADDR`, `manage.py orbit_node_gateway`). It only moves the bytes."""

import asyncio
import contextlib
import socket

from lifecycle_app.limits import UNSENT_BYTES_MAX, UNSENT_SECONDS_MAX
from lifecycle_app.node_gateway.gateway import NodeConnection, NodeGateway
from lifecycle_app.node_protocol.session import CloseReason
from lifecycle_app.startup import StartOrderViolation

READ_BYTES = 64 * 1024
# asyncio accepts this many connections per loop iteration, and several iterations pass before `admit` checks the first.
# A flood must not use up the file descriptors that the database needs.
LISTEN_BACKLOG = 32
# No system has all of these: macOS calls the idle time TCP_KEEPALIVE, and TCP_USER_TIMEOUT is specific to Linux.
KEEPALIVE_OPTIONS = {
    "TCP_KEEPIDLE": 10,
    "TCP_KEEPALIVE": 10,
    "TCP_KEEPINTVL": 5,
    "TCP_KEEPCNT": 3,
    "TCP_USER_TIMEOUT": 25_000,  # in milliseconds; the other times are in seconds
}


class TcpTransport:
    def __init__(self, writer: asyncio.StreamWriter) -> None:
        self._writer = writer
        address = writer.get_extra_info("peername")
        self.peer = f"{address[0]}:{address[1]}" if address else "?"

    async def send(self, data: bytes) -> None:
        if self._writer.transport.get_write_buffer_size() + len(data) > UNSENT_BYTES_MAX:
            self._writer.transport.abort()
            raise ConnectionAbortedError("too much unsent data")
        self._writer.write(data)
        try:
            async with asyncio.timeout(UNSENT_SECONDS_MAX):
                await self._writer.drain()
        except TimeoutError:
            self._writer.transport.abort()
            raise

    async def close(self, reason: CloseReason | None, detail: str) -> None:
        self._writer.close()


class TcpNodeServer:
    def __init__(self, gateway: NodeGateway) -> None:
        self._gateway = gateway
        self._server: asyncio.Server | None = None
        self._tasks: set[asyncio.Task[None]] = set()

    async def listen(self, host: str, port: int, *, is_shared: bool = False) -> tuple[str, int]:
        """With `is_shared`, other processes listen on the address too."""
        if not self._gateway.order.may_connect:
            raise StartOrderViolation("storage nodes cannot connect until recovery is complete")
        self._server = await asyncio.start_server(
            self._accepted, host or None, port, limit=READ_BYTES, backlog=LISTEN_BACKLOG, reuse_port=is_shared
        )
        name = self._server.sockets[0].getsockname()
        return str(name[0]), int(name[1])

    async def close(self) -> None:
        """Stops accepting connections. The gateway closes the open ones."""
        if self._server is not None:
            self._server.close()
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=1)
        for task in self._tasks:
            task.cancel()

    async def _accepted(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        # Unlike a WebSocket, TCP has no message boundaries, and the node authenticates itself in its identity frame.
        connection = NodeConnection(self._gateway, TcpTransport(writer), principal=None, whole_messages=False)
        task = asyncio.current_task()
        if task is None or not self._gateway.admit(connection):
            writer.close()
            return
        self._tasks.add(task)
        try:
            _set_keepalive(writer)
            await _serve(reader, writer, connection)
        finally:
            self._tasks.discard(task)
            self._gateway.ended(connection)


async def _serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, connection: NodeConnection) -> None:
    async def read() -> None:
        with contextlib.suppress(OSError):
            while data := await reader.read(READ_BYTES):
                await connection.feed(data)
        await connection.feed(None)  # None marks the end of the stream.

    reading = asyncio.create_task(read())
    try:
        await connection.run()
    finally:
        reading.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await reading
        writer.close()
        with contextlib.suppress(OSError):
            async with asyncio.timeout(1):
                await writer.wait_closed()


def _set_keepalive(writer: asyncio.StreamWriter) -> None:
    """Makes TCP notice a vanished node, because the protocol has no heartbeat."""
    sock = writer.get_extra_info("socket")
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    for name, value in KEEPALIVE_OPTIONS.items():
        if hasattr(socket, name):
            sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
