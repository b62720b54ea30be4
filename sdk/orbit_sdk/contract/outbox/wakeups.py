"""Wakes a relay on the same machine when a transaction that wrote to the outbox has committed.

A wake-up is a datagram in Linux's abstract namespace, which leaves no file behind. A lost one costs at most one polling
interval. One relay holds the socket's name, and the others poll until it becomes free.
"""

import hashlib
import os
import socket
import sys
import threading
import time
from contextlib import suppress

IS_SUPPORTED = sys.platform == "linux"
# The time between two rounds while nothing announces a stream's entries, or while they could not start anyway.
BATCHING_SECONDS = 0.02
STOP_CHECK_SECONDS = 0.1
DATAGRAMS_PER_WAKE_UP = 1024  # the most that `clear` discards; more than a socket queues by default
_LOCAL_HOSTS = ("localhost", "127.0.0.1", "::1")
_DEFAULT_PORTS = ("3306", "5432")


def wake_relay(address: bytes) -> None:
    # An error means that no relay listens, or that it has unread wake-ups.
    with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
        sender.setblocking(False)  # With only MSG_DONTWAIT, Python would retry until `socket.getdefaulttimeout()`.
        sender.sendto(b"\0", address)


def socket_address(*, engine: str, name: str, host: str, port: str, destination: str) -> bytes:
    """Return the socket's name. Local hosts and default ports are left out, because their spellings can differ."""
    if "sqlite" in engine:
        name = os.path.normpath(name)
    if host in _LOCAL_HOSTS or host.startswith("/"):
        host = ""
    identity = repr((host, "" if port in _DEFAULT_PORTS else port, name, destination))
    return b"\0orbit-outbox-" + hashlib.sha256(identity.encode()).hexdigest()[:32].encode()


class Listener:
    def __init__(self, address: bytes) -> None:
        self._address = address
        self._socket: socket.socket | None = None

    def listen(self) -> bool:
        """Take the socket's name if it is free, and return whether this relay has it."""
        self._socket = self._socket or _bind(self._address)
        return self._socket is not None

    def wait(self, seconds: float, stopping: threading.Event) -> bool:
        """Wait up to `seconds` for a wake-up, and return whether one has arrived."""
        self.listen()
        if self._socket is None:
            stopping.wait(seconds)
            return False
        deadline = time.monotonic() + seconds
        while not stopping.is_set() and (remaining := deadline - time.monotonic()) > 0:
            self._socket.settimeout(min(remaining, STOP_CHECK_SECONDS))
            with suppress(TimeoutError):
                self._socket.recv(1)
                return True
        return False

    def clear(self) -> bool:
        """Discard unread wake-ups, and return whether there were any."""
        if self._socket is None:
            return False
        self._socket.setblocking(False)
        received = 0
        with suppress(BlockingIOError):
            while received < DATAGRAMS_PER_WAKE_UP:
                self._socket.recv(1)
                received += 1
        return received > 0

    def close(self) -> None:
        """Leave the wake-ups to other relays, until the next `wait`."""
        if self._socket is not None:
            self._socket.close()
            self._socket = None


def _bind(address: bytes) -> socket.socket | None:
    if not IS_SUPPORTED:
        return None
    receiver = None
    try:
        receiver = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        receiver.bind(address)
    except OSError:
        if receiver is not None:
            receiver.close()
        return None
    return receiver
