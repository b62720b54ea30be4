"""A TCP proxy on the loopback interface that delays every request: `delay_proxy LISTEN_PORT TARGET_PORT MILLISECONDS`.

Replies pass at once, so each round trip is delayed once. It uses select(), because epoll and therefore asyncio round
timeouts up to whole milliseconds.
"""

import select
import socket
import sys
import time
from collections import deque

CHUNK_BYTES = 256 * 1024


class DelayProxy:
    def __init__(self, port: int, target_port: int, delay_seconds: float) -> None:
        self._listener = socket.create_server(("127.0.0.1", port), backlog=256)
        self._target_port = target_port
        self._delay_seconds = delay_seconds
        self._server_of: dict[socket.socket, socket.socket] = {}
        self._client_of: dict[socket.socket, socket.socket] = {}
        self._delayed: deque[tuple[float, socket.socket, bytes]] = deque()  # when it is due, the server, the request

    def run(self) -> None:
        while True:
            timeout = max(0.0, self._delayed[0][0] - time.monotonic()) if self._delayed else None
            readable, _, _ = select.select([self._listener, *self._server_of, *self._client_of], [], [], timeout)
            for source in readable:
                if source is self._listener:
                    self._accept()
                elif source in self._server_of:
                    self._hold_request(source)
                elif source in self._client_of:
                    self._forward(self._client_of[source], _receive(source), server=source)
            while self._delayed and self._delayed[0][0] <= time.monotonic():
                _, server, request = self._delayed.popleft()
                if server in self._client_of:
                    self._forward(server, request, server=server)

    def _accept(self) -> None:
        client, _ = self._listener.accept()
        server = socket.create_connection(("127.0.0.1", self._target_port))
        for end in (client, server):
            end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._server_of[client], self._client_of[server] = server, client

    def _hold_request(self, client: socket.socket) -> None:
        request = _receive(client)
        self._delayed.append((time.monotonic() + self._delay_seconds, self._server_of[client], request))
        if not request:
            del self._server_of[client]  # The connection is closed after the requests that are still held.

    def _forward(self, destination: socket.socket, data: bytes, *, server: socket.socket) -> None:
        if not data:
            self._close(server)
            return
        try:
            destination.sendall(data)
        except ConnectionError:
            self._close(server)

    def _close(self, server: socket.socket) -> None:
        client = self._client_of.pop(server)
        self._server_of.pop(client, None)
        client.close()
        server.close()


def _receive(source: socket.socket) -> bytes:
    """Return the next bytes, or none if the connection has ended."""
    try:
        return source.recv(CHUNK_BYTES)
    except ConnectionError:
        return b""


if __name__ == "__main__":
    DelayProxy(int(sys.argv[1]), int(sys.argv[2]), float(sys.argv[3]) / 1000).run()
