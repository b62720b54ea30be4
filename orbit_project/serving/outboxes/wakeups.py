"""Wakes a node's outbox loop when a Django process on the same machine has committed an entry.

`orbit_sdk.contrib.django.outbox.wakeups` sends the datagrams, and defines the socket's name.
"""

import hashlib
import os
import socket
import sys
import threading
import time
from contextlib import suppress
from typing import Final

from orbit_project.config.database_urls import DatabaseUrl

GATHER_SECONDS: Final = 0.02  # the least time between wake-ups, so that a stream of entries forms batches
STOP_CHECK_SECONDS: Final = 0.1
DATAGRAMS_PER_WAKE_UP: Final = 1024  # more than a socket queues by default
_LOCAL_HOSTS: Final = ("localhost", "127.0.0.1", "::1")


def address_of(database: DatabaseUrl, *, base: os.PathLike[str]) -> bytes:
    """Return the socket's name for the project's main `TASKS` alias. A relative SQLite path starts at `base`."""
    name = os.path.normpath(os.path.join(base, database.name)) if database.engine == "sqlite" else database.name
    host = "" if database.host in _LOCAL_HOSTS else database.host
    port = "" if database.port in (None, 3306) else str(database.port)
    identity = repr((host, port, name, ""))
    return b"\0orbit-outbox-" + hashlib.sha256(identity.encode()).hexdigest()[:32].encode()


class WakeUp(threading.Event):
    """The `wake` event of a `Loop`. A datagram also ends `wait()`. Setting the event stops the listening."""

    def __init__(self, address: bytes) -> None:
        super().__init__()
        self._address = address
        self._socket: socket.socket | None = None
        self._woken_at = 0.0

    def wait(self, timeout: float | None = None) -> bool:
        listener = self._socket = self._socket or _listen(self._address)
        if listener is None:
            return super().wait(timeout)
        deadline = time.monotonic() + (float("inf") if timeout is None else timeout)
        super().wait(self._woken_at + GATHER_SECONDS - time.monotonic())
        while not self.is_set() and (remaining := deadline - time.monotonic()) > 0:
            if _receive(listener, min(remaining, STOP_CHECK_SECONDS)):
                self._woken_at = time.monotonic()
                return True
        if self.is_set():
            listener.close()
            self._socket = None
        return self.is_set()


def _listen(address: bytes) -> socket.socket | None:
    """Return the bound socket, or None if another relay has the name or the system has no abstract sockets."""
    if sys.platform != "linux":
        return None
    listener = None
    try:
        listener = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        listener.bind(address)
    except OSError:
        if listener is not None:
            listener.close()
        return None
    return listener


def _receive(listener: socket.socket, seconds: float) -> bool:
    """Wait for a datagram, and return whether there was one. Those behind it are discarded."""
    listener.settimeout(seconds)
    try:
        listener.recv(1)
    except TimeoutError:
        return False
    listener.setblocking(False)
    with suppress(BlockingIOError):
        for _ in range(DATAGRAMS_PER_WAKE_UP):
            listener.recv(1)
    return True
