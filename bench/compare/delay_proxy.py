"""A TCP proxy on the loopback interface that delays every request: `delay_proxy PORT TARGET_PORT MS COMMIT_MS`.

Replies pass at once, so each round trip is delayed once. A COMMIT in MySQL's protocol is held for COMMIT_MS longer.
Two signals switch the delays off and on.
"""

import select
import selectors
import signal
import socket
import sys
import time
from collections import deque

CHUNK_BYTES = 256 * 1024
DELAYS_OFF, DELAYS_ON = signal.SIGUSR1, signal.SIGUSR2


class DelayProxy:
    def __init__(self, port: int, target_port: int, delay_seconds: float, commit_seconds: float) -> None:
        self._is_delaying = True
        for number in (DELAYS_OFF, DELAYS_ON):
            signal.signal(number, self._switch)
        self._listener = socket.create_server(("127.0.0.1", port), backlog=256)
        self._selector = selectors.EpollSelector()
        self._selector.register(self._listener, selectors.EVENT_READ, self._listener)
        self._target_port = target_port
        self._delay_seconds, self._commit_seconds = delay_seconds, commit_seconds
        self._server_of: dict[socket.socket, socket.socket] = {}
        self._client_of: dict[socket.socket, socket.socket] = {}
        self._delayed: deque[tuple[float, socket.socket, bytes]] = deque()  # when it is due, the server, the request
        self._commits: deque[tuple[float, socket.socket, bytes]] = deque()

    def run(self) -> None:
        while True:
            due = [held[0][0] for held in (self._delayed, self._commits) if held]
            # epoll is cheap with many connections, but rounds timeouts up to whole milliseconds. select() does not.
            select.select([self._selector], [], [], max(0.0, min(due) - time.monotonic()) if due else None)
            for source in [key.data for key, _ in self._selector.select(0)]:
                if source is self._listener:
                    self._accept()
                elif source in self._server_of:
                    self._hold_request(source)
                elif source in self._client_of:
                    self._forward(self._client_of[source], _receive(source), server=source)
            for held in (self._delayed, self._commits):
                while held and held[0][0] <= time.monotonic():
                    _, server, request = held.popleft()
                    if server in self._client_of:
                        self._forward(server, request, server=server)

    def _switch(self, number: int, frame: object) -> None:
        self._is_delaying = number == DELAYS_ON

    def _accept(self) -> None:
        client, _ = self._listener.accept()
        server = socket.create_connection(("127.0.0.1", self._target_port))
        for end in (client, server):
            end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._selector.register(end, selectors.EVENT_READ, end)
        self._server_of[client], self._client_of[server] = server, client

    def _hold_request(self, client: socket.socket) -> None:
        request = _receive(client)
        held, seconds = self._delayed, self._delay_seconds
        if request[-6:].upper() == b"COMMIT" and self._commit_seconds:
            held, seconds = self._commits, seconds + self._commit_seconds
        held.append((time.monotonic() + (seconds if self._is_delaying else 0), self._server_of[client], request))
        if not request:
            self._selector.unregister(client)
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
        if self._server_of.pop(client, None):
            self._selector.unregister(client)
        self._selector.unregister(server)
        client.close()
        server.close()


def _receive(source: socket.socket) -> bytes:
    """Return the next bytes, or none if the connection has ended."""
    try:
        return source.recv(CHUNK_BYTES)
    except ConnectionError:
        return b""


if __name__ == "__main__":
    DelayProxy(int(sys.argv[1]), int(sys.argv[2]), float(sys.argv[3]) / 1000, float(sys.argv[4]) / 1000).run()
