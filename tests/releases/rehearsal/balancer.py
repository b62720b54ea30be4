"""A load balancer in front of separate servers."""

import contextlib
import socket
import socketserver
import threading
from collections import deque
from collections.abc import Iterator

from tests.support.server import ServerProcess


@contextlib.contextmanager
def load_balancer(servers: list[ServerProcess]) -> Iterator[str]:
    """Yields a URL whose connections go to the ready servers in turn."""
    with _Balancer(servers) as balancer:
        threading.Thread(target=balancer.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{balancer.server_address[1]}"
        finally:
            balancer.shutdown()


class _Balancer(socketserver.ThreadingTCPServer):
    daemon_threads = True

    def __init__(self, servers: list[ServerProcess]) -> None:
        super().__init__(("127.0.0.1", 0), socketserver.BaseRequestHandler)
        self._servers = deque(servers)

    def finish_request(self, request: socket.socket, client_address: object) -> None:
        upstream = self._connect()
        if upstream is None:
            return
        with upstream:
            for connection in (request, upstream):
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            threading.Thread(target=_copy, args=(request, upstream), daemon=True).start()
            _copy(upstream, request)

    def _connect(self) -> socket.socket | None:
        self._servers.rotate()
        for server in list(self._servers):
            if server.readiness() == 200:
                with contextlib.suppress(ConnectionError):  # It has stopped since.
                    return socket.create_connection(("127.0.0.1", server.port))
        return None


def _copy(source: socket.socket, target: socket.socket) -> None:
    """Passes on the bytes, and then the end of the connection, whether it was closed or reset."""
    with contextlib.suppress(OSError):
        while data := source.recv(65_536):
            target.sendall(data)
    with contextlib.suppress(OSError):
        target.shutdown(socket.SHUT_RDWR)
