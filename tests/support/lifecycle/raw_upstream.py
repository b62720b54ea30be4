"""An upstream server that answers with given bytes."""

from __future__ import annotations

import contextlib
import socket
import threading

from lifecycle_app.upstream import HttpUpstream


def answer_of(head: str, body: bytes = b"", *, length: int | None = None) -> bytes:
    """An answer as it goes over the wire; `head` is its status line and further headers."""
    announced = len(body) if length is None else length
    return f"HTTP/1.1 {head}\r\nContent-Length: {announced}\r\n\r\n".encode() + body


class Answering:
    """Raw bytes to whoever connects, then the end; counts who did."""

    def __init__(self, answer: bytes) -> None:
        self._answer = answer
        self.connections = 0
        self.request = b""

    def __enter__(self) -> Answering:
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.url = f"http://127.0.0.1:{self._listener.getsockname()[1]}"
        self.adapter = HttpUpstream(self.url, timeout_ms=2000)
        self._thread = threading.Thread(target=self._serve, daemon=True)
        self._thread.start()
        return self

    def __exit__(self, *unused: object) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()
        self._thread.join(5)

    def _serve(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                connection, _ = self._listener.accept()
                self.connections += 1
                with connection, contextlib.suppress(OSError):
                    connection.settimeout(5)
                    self.request = connection.recv(65536)
                    connection.sendall(self._answer)
                    connection.shutdown(socket.SHUT_WR)
                    while more := connection.recv(65536):
                        self.request += more  # closed with a part of the request unread, it would be a reset
