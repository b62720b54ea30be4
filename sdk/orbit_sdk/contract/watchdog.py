"""Ends the wait for a database that has gone silent, which the drivers would continue forever.

A thread *cuts* an overdue request by shutting down its socket. It never asks the database to cancel, because a COMMIT
that is waiting for a replica would then report success, although the replica lacks the data.
"""

import os
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass

# After this many unanswered TCP retransmissions, at least 25 seconds, a machine counts as gone.
RETRANSMISSIONS_MAX = 7


@dataclass(eq=False, slots=True)
class Request:
    """A call of the driver. Without `seconds_max`, it is cut only if the machine stops acknowledging packets."""

    # The socket's descriptor, or a function that returns it in the watchdog's thread. With None, nothing is watched.
    descriptor: int | Callable[[], int | None] | None
    seconds_max: float | None
    due_at: float = 0.0
    was_cut: bool = False


class Watchdog:
    """Call `watch` before each call of a driver, and `forget` after it.

    Its thread checks the requests at least every `seconds`. `report` gets the number of requests that a check has cut.
    """

    def __init__(self, thread_name: str, seconds: float, report: Callable[[int], None] | None = None) -> None:
        self._thread_name, self._seconds, self._report = thread_name, seconds, report
        self._reset()
        if hasattr(os, "register_at_fork"):
            os.register_at_fork(after_in_child=self._reset)  # A child must not shut down its parent's sockets.

    def _reset(self) -> None:
        # Reentrant, because the garbage collector can call `forget` for an abandoned cursor while the lock is held.
        self._lock = threading.RLock()
        self._requests: set[Request] = set()
        self._is_running = False

    def watch(self, request: Request) -> None:
        """Start to watch a request. One without a time limit can be watched only on Linux."""
        if request.descriptor is None or (request.seconds_max is None and sys.platform != "linux"):
            return
        request.due_at = time.monotonic() + (request.seconds_max or self._seconds)
        with self._lock:
            if not self._is_running:
                threading.Thread(target=self._run, name=self._thread_name, daemon=True).start()
                self._is_running = True
            self._requests.add(request)

    def forget(self, request: Request) -> None:
        with self._lock:
            self._requests.discard(request)

    def _run(self) -> None:
        pause = self._seconds
        while True:
            time.sleep(pause)
            with self._lock:
                now = time.monotonic()
                requests = self._requests.copy()
                due = [request for request in requests if request.due_at <= now and not request.was_cut]
                waits = [request.due_at - now for request in requests if request.due_at > now]
                pause = min([self._seconds, *waits])
                for request in due:
                    _cut_if_silent(request)
            cut_count = sum(request.was_cut for request in due)
            if cut_count and self._report is not None:
                self._report(cut_count)


def _cut_if_silent(request: Request) -> None:
    descriptor = request.descriptor() if callable(request.descriptor) else request.descriptor
    if descriptor is None or descriptor < 0:
        return
    with suppress(OSError), borrowed_socket(descriptor) as sock:  # The connection may have ended by itself.
        if request.seconds_max is not None or _retransmissions(sock) >= RETRANSMISSIONS_MAX:
            request.was_cut = True
            sock.shutdown(socket.SHUT_RDWR)


def _retransmissions(sock: socket.socket) -> int:
    # TCP_USER_TIMEOUT is no substitute: it also cuts a COPY whose server stops reading while it waits for a lock.
    if sys.platform != "linux" or sock.family == socket.AF_UNIX:
        return 0
    # The third byte of `tcp_info` is `tcpi_retransmits`.
    return sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 8)[2]


@contextmanager
def borrowed_socket(descriptor: int) -> Iterator[socket.socket]:
    """Yield the driver's own socket, and leave it open. The process may have no descriptor left for a duplicate."""
    # Without SOCK_NONBLOCK, a default timeout of the program would make the driver's socket non-blocking.
    sock = socket.socket(type=socket.SOCK_STREAM | getattr(socket, "SOCK_NONBLOCK", 0), fileno=descriptor)
    try:
        yield sock
    finally:
        sock.detach()
