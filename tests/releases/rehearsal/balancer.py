"""A load balancer in front of separate servers. Like HAProxy, it chooses a server for each request."""

import contextlib
import re
import socket
import socketserver
import threading
from itertools import count
from typing import Self


class LoadBalancer(socketserver.ThreadingTCPServer):
    """Sends requests and WebSockets to the loopback ports in turn. It retries nothing."""

    daemon_threads = True
    request_queue_size = 128

    def __init__(self, ports: list[int]) -> None:
        super().__init__(("127.0.0.1", 0), socketserver.BaseRequestHandler)
        self.url = f"http://127.0.0.1:{self.server_address[1]}"
        self._ports = ports
        self._turns = count()

    def __enter__(self) -> Self:
        threading.Thread(target=self.serve_forever, daemon=True).start()
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.shutdown()
        self.server_close()

    def finish_request(self, request: socket.socket, client_address: object) -> None:
        head = b""
        while b"\r\n\r\n" not in head:
            if not (data := request.recv(65_536)):
                return
            head += data
        try:
            upstream = socket.create_connection(("127.0.0.1", self._ports[next(self._turns) % len(self._ports)]))
        except ConnectionRefusedError:
            request.sendall(b"HTTP/1.1 503 Service Unavailable\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
            return
        with upstream:
            for connection in (request, upstream):
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            upstream.sendall(_for_one_request(head))
            threading.Thread(target=_copy, args=(request, upstream), daemon=True).start()
            _copy(upstream, request)


def _for_one_request(start: bytes) -> bytes:
    """Asks the server to close the connection after its response, unless that becomes a WebSocket."""
    head, _, body = start.partition(b"\r\n\r\n")
    if re.search(rb"(?i)\r\nupgrade:", head):
        return start
    return re.sub(rb"(?i)\r\nconnection:[^\r]*", b"", head) + b"\r\nConnection: close\r\n\r\n" + body


def _copy(source: socket.socket, target: socket.socket) -> None:
    """Passes on the bytes, and then the end of the connection, whether it was closed or reset."""
    with contextlib.suppress(OSError):
        while data := source.recv(65_536):
            target.sendall(data)
    with contextlib.suppress(OSError):
        target.shutdown(socket.SHUT_RDWR)
