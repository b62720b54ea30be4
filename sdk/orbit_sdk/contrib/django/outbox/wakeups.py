"""Wakes a relay on the same machine when a transaction that wrote to the outbox has committed.

A wake-up is a datagram to a Unix socket in Linux's abstract namespace, which leaves no file behind. The socket's name
is derived from the outbox's database and destination. A wake-up only makes the relay poll early, so a lost one costs at
most one polling interval. One relay holds the name. The others poll, and take the name when it becomes free.

`orbit_project.serving.outboxes.wakeups` derives the same name.
"""

import hashlib
import os
import socket
import sys
import threading
import time
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from django.db import connections

from orbit_sdk import in_memory

IS_SUPPORTED = sys.platform == "linux"
STOP_CHECK_SECONDS = 0.1
DATAGRAMS_PER_WAKE_UP = 1024  # more than a socket queues by default
_LOCAL_HOSTS = ("localhost", "127.0.0.1", "::1")
_DEFAULT_PORTS = ("3306", "5432")


def wake_relay_on_commit(using: str, destination: str) -> None:
    """Wake the relay once the current transaction has committed, or now if there is none. Never waits or raises."""
    in_memory.note_outbox_entry()
    connection = connections[using]
    if not IS_SUPPORTED or not _runs_commit_hooks(connection):
        return
    address = address_of(connection.settings_dict, destination)

    def wake_relay() -> None:
        # An error means that no relay listens here, or that it has unread wake-ups. Either way, a poll finds the entry.
        with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
            sender.setblocking(False)  # With only MSG_DONTWAIT, Python would retry until `socket.getdefaulttimeout()`.
            sender.sendto(b"\0", address)

    connection.on_commit(wake_relay, robust=True)


def _runs_commit_hooks(connection: Any) -> bool:
    """False under manual transaction management, and in a `TestCase`, which never commits and may count the hooks."""
    if not connection.in_atomic_block:
        return bool(connection.get_autocommit())
    if not connection.commit_on_exit:  # The outermost block was entered with autocommit off.
        return False
    return not any(getattr(block, "_from_testcase", False) for block in connection.atomic_blocks)


def address_of(database: Mapping[str, Any], destination: str) -> bytes:
    """The socket's name for an entry of DATABASES. The usual ways to name a local server give the same result."""
    name, host, port = str(database["NAME"]), str(database.get("HOST") or ""), str(database.get("PORT") or "")
    if "sqlite" in database["ENGINE"]:
        name = os.path.normpath(name)
    if host in _LOCAL_HOSTS or host.startswith("/"):
        host = ""
    identity = repr((host, "" if port in _DEFAULT_PORTS else port, name, destination))
    return b"\0orbit-outbox-" + hashlib.sha256(identity.encode()).hexdigest()[:32].encode()


class WakeUps:
    """The socket on which a relay receives wake-ups. Close it after use."""

    def __init__(self, using: str, destination: str) -> None:
        self._address = address_of(connections[using].settings_dict, destination)
        self._socket: socket.socket | None = None
        self._listen()

    def wait(self, seconds: float, stopping: threading.Event) -> None:
        """Return at a wake-up, after `seconds`, or soon after `stopping` is set."""
        if self._socket is None:
            self._listen()
        if self._socket is None:
            stopping.wait(seconds)
            return
        deadline = time.monotonic() + seconds
        while not stopping.is_set() and (remaining := deadline - time.monotonic()) > 0:
            self._socket.settimeout(min(remaining, STOP_CHECK_SECONDS))
            with suppress(TimeoutError):
                self._socket.recv(1)
                return

    def clear(self) -> None:
        """Discard the wake-ups so far. Call it before a poll, which finds everything that they announced."""
        if self._socket is None:
            return
        self._socket.setblocking(False)
        with suppress(BlockingIOError):
            for _ in range(DATAGRAMS_PER_WAKE_UP):
                self._socket.recv(1)

    def close(self) -> None:
        """Leave the wake-ups to other relays, until the next `wait`."""
        if self._socket is not None:
            self._socket.close()
            self._socket = None

    def _listen(self) -> None:
        """Bind the socket name, unless another relay has it or a sandbox forbids Unix sockets."""
        if not IS_SUPPORTED:
            return
        listener = None
        try:
            listener = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
            listener.bind(self._address)
        except OSError:
            if listener is not None:
                listener.close()
        else:
            self._socket = listener
