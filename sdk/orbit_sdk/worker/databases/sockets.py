"""Ends the wait for a database that has gone silent, which the drivers would continue forever.

A thread shuts down the socket of an overdue request, and the driver then reports a lost connection.
"""

import os
import select
import socket
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass

WATCH_SECONDS = 0.5
KEEPALIVE_SECONDS = 10  # before the first probe, and between two of them
KEEPALIVE_PROBES = 3
RETRANSMISSIONS_MAX = 7  # These take at least 25 seconds.


@dataclass(eq=False, slots=True)
class Request:
    """A call of the driver. Without a time limit, it is cut only if the server's machine acknowledges nothing."""

    descriptor: int | None
    seconds_max: float | None
    due_at: float = 0.0  # when the watchdog first looks at it
    was_cut: bool = False


class Watchdog:
    def __init__(self) -> None:
        self._reset()
        if hasattr(os, "register_at_fork"):
            os.register_at_fork(after_in_child=self._reset)  # A child must not shut down its parent's sockets.

    def _reset(self) -> None:
        self._lock = threading.RLock()  # The garbage collector can end the request of an abandoned cursor.
        self._descriptors: dict[Request, int] = {}
        self._is_running = False

    def watch(self, request: Request) -> None:
        if request.descriptor is None or (request.seconds_max is None and sys.platform != "linux"):
            return
        request.due_at = time.monotonic() + (request.seconds_max or WATCH_SECONDS)
        with self._lock:
            if not self._is_running:
                threading.Thread(target=self._run, name="orbit-socket-watchdog", daemon=True).start()
                self._is_running = True
            self._descriptors[request] = request.descriptor

    def forget(self, request: Request) -> None:
        with self._lock:
            self._descriptors.pop(request, None)

    def _run(self) -> None:
        while True:
            time.sleep(WATCH_SECONDS)
            with self._lock:
                for request, descriptor in self._descriptors.copy().items():
                    if request.due_at <= time.monotonic() and not request.was_cut:
                        _cut_if_silent(request, descriptor)


def _cut_if_silent(request: Request, descriptor: int) -> None:
    with suppress(OSError), _borrowed(descriptor) as sock:  # The connection may have ended by itself.
        if request.seconds_max is not None or _retransmissions(sock) >= RETRANSMISSIONS_MAX:
            request.was_cut = True
            sock.shutdown(socket.SHUT_RDWR)


def _retransmissions(sock: socket.socket) -> int:
    """TCP_USER_TIMEOUT is no substitute: it also cuts a COPY whose server stops reading while it waits for a lock."""
    if sys.platform != "linux" or sock.family == socket.AF_UNIX:
        return 0
    return sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 8)[2]  # tcpi_retransmits


def enable_keepalive(descriptor: int | None) -> None:
    """Make the kernel close the connection if the server's machine vanishes while a response is awaited."""
    if sys.platform != "linux" or descriptor is None:
        return
    with _borrowed(descriptor) as sock:
        if sock.family != socket.AF_UNIX:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEPALIVE_SECONDS)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, KEEPALIVE_SECONDS)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, KEEPALIVE_PROBES)


def may_be_closed(descriptor: int | None) -> bool:
    """Whether an idle connection has something to read, which is usually the server's farewell."""
    if sys.platform == "win32" or descriptor is None:
        return True
    poller = select.poll()
    poller.register(descriptor, select.POLLIN)
    return bool(poller.poll(0))


@contextmanager
def _borrowed(descriptor: int) -> Iterator[socket.socket]:
    # Without SOCK_NONBLOCK, a default timeout of the program would make the driver's socket non-blocking.
    sock = socket.socket(type=socket.SOCK_STREAM | getattr(socket, "SOCK_NONBLOCK", 0), fileno=descriptor)
    try:
        yield sock
    finally:
        sock.detach()


watchdog = Watchdog()
