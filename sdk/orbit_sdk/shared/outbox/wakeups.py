"""Wakes a relay on the same machine when a transaction that wrote to the outbox has committed.

A wake-up is a datagram to a Unix socket in Linux's abstract namespace, which leaves no file behind. The socket's name
is derived from the outbox's database and destination. A wake-up only makes the relay poll early, so a lost one costs at
most one polling interval. One relay holds the name. The others poll, and take the name when it becomes free.
"""

import hashlib
import os
import socket
import sys
import threading
import time
from contextlib import suppress

IS_SUPPORTED = sys.platform == "linux"
# A relay without a backlog lets this much time pass between two rounds, so that a stream of entries forms batches.
GATHER_SECONDS = 0.02
STOP_CHECK_SECONDS = 0.1  # how often a waiting relay checks whether it should stop
DATAGRAMS_PER_WAKE_UP = 1024  # the most that `clear` discards; more than a socket queues by default
_LOCAL_HOSTS = ("localhost", "127.0.0.1", "::1")
_DEFAULT_PORTS = ("3306", "5432")


def wake_relay(address: bytes) -> None:
    # An error means that no relay listens here, or that it has unread wake-ups. Either way, a poll finds the entry.
    with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
        sender.setblocking(False)  # With only MSG_DONTWAIT, Python would retry until `socket.getdefaulttimeout()`.
        sender.sendto(b"\0", address)


def socket_address(*, engine: str, name: str, host: str, port: str, destination: str) -> bytes:
    """The sender and the relay may spell a database differently, so local hosts and default ports are left out."""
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
        """Return True at a wake-up. Return False after `seconds`, or soon after `stopping` is set."""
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
        """Discard the wake-ups so far, and return whether there were any. The next poll finds what they announced."""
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
    """Return a socket with this name, or None if the name is taken or the system does not allow such sockets."""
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
