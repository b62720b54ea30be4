"""Limits how long a client waits for a response, because libpq has no such timeout.

A thread shuts down the socket of each overdue request, and the driver then reports a lost connection. The request is
never canceled: a COMMIT that is waiting for a standby would succeed without it.
"""

import logging
import os
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from tasks_app.databases.postgresql.drivers import Connection, driver

logger = logging.getLogger(__name__)

CHECK_INTERVAL_SECONDS: Final = 0.25


class Watchdog:
    def __init__(self) -> None:
        self._reset()
        if hasattr(os, "register_at_fork"):
            os.register_at_fork(after_in_child=self._reset)  # A child must not shut down its parent's sockets.

    def _reset(self) -> None:
        self._lock = threading.Lock()
        self._deadlines: dict[Connection, float] = {}
        self._is_running = False

    @contextmanager
    def limit(self, connection: Connection, seconds: float) -> Iterator[None]:
        """Breaks the connection if the block takes longer than `seconds`."""
        with self._lock:
            if not self._is_running:
                threading.Thread(target=self._run, name="orbit-database-watchdog", daemon=True).start()
                self._is_running = True
            self._deadlines[connection] = time.monotonic() + seconds
        try:
            yield
        finally:
            with self._lock:
                self._deadlines.pop(connection, None)

    def _run(self) -> None:
        while True:
            time.sleep(CHECK_INTERVAL_SECONDS)
            with self._lock:
                now = time.monotonic()
                overdue = [connection for connection, deadline in self._deadlines.items() if deadline <= now]
                for connection in overdue:
                    del self._deadlines[connection]
                    _shut_down(connection)
            if overdue:
                logger.warning("the database did not respond in time", extra={"connections": len(overdue)})


def _shut_down(connection: Connection) -> None:
    try:
        sock = socket.socket(fileno=connection.fileno())  # not a duplicate: the process may have no descriptor left
        try:
            sock.shutdown(socket.SHUT_RDWR)
        finally:
            sock.detach()
    except (OSError, ValueError, driver.Error):
        logger.debug("an overdue connection had already ended", exc_info=True)


watchdog: Final = Watchdog()
