"""Networks between a client and a node: one that can fall silent without closing a connection, and a slow one."""

import contextlib
import queue
import socket
import threading
import time
from typing import Self


class SilentLink:
    """Passes TCP on to a loopback port, until `fall_silent`: then nothing passes any more, to or fro."""

    def __init__(self, port: int) -> None:
        self._port = port
        self._passes = threading.Event()
        self._passes.set()
        self._sockets: list[socket.socket] = []
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.url = f"http://127.0.0.1:{self._listener.getsockname()[1]}"
        threading.Thread(target=self._accept, daemon=True).start()

    def fall_silent(self) -> None:
        self._passes.clear()

    def reset(self) -> None:
        """Breaks the open connections, losing what they have not passed on. New connections work."""
        self._close(list(self._sockets))

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                near = self._listener.accept()[0]
                far = socket.create_connection(("127.0.0.1", self._port))
                self._sockets += [near, far]
                for source, target in ((near, far), (far, near)):
                    threading.Thread(target=self._pass_on, args=(source, target), daemon=True).start()

    def _pass_on(self, source: socket.socket, target: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(65536):
                self._passes.wait()
                target.sendall(data)
            self._passes.wait()
            target.shutdown(socket.SHUT_WR)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self._close([self._listener, *self._sockets])

    def _close(self, sockets: list[socket.socket]) -> None:
        for one in sockets:
            with contextlib.suppress(OSError):
                one.shutdown(socket.SHUT_RDWR)  # a close alone would wait for the thread that reads from it
            one.close()
        self._passes.set()


class SlowLink(SilentLink):
    """Passes `bytes_per_second` in each direction. Like a proxy with large buffers, it never makes a sender wait."""

    def __init__(self, port: int, bytes_per_second: float) -> None:
        self._bytes_per_second = bytes_per_second
        super().__init__(port)

    def _pass_on(self, source: socket.socket, target: socket.socket) -> None:
        chunks: queue.SimpleQueue[bytes] = queue.SimpleQueue()
        threading.Thread(target=self._deliver, args=(chunks, target), daemon=True).start()
        with contextlib.suppress(OSError):
            while data := source.recv(32768):
                chunks.put(data)
        chunks.put(b"")

    def _deliver(self, chunks: queue.SimpleQueue[bytes], target: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while data := chunks.get():
                time.sleep(len(data) / self._bytes_per_second)
                target.sendall(data)
            target.shutdown(socket.SHUT_WR)
