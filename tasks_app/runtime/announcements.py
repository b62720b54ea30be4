"""Tells the servers that this process has committed events (docs/internals/decisions/dispatch.md)."""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from django.conf import settings
from django.db import Error, connections

from tasks_app.databases.backend import backend_of
from tasks_app.databases.transactions import DATABASE
from tasks_app.observability import telemetry

# For this long after a notification, the process sends no other. A notified server keeps polling for longer than that,
# so it also finds the events that were not announced.
SILENCE_SECONDS: Final = 0.5
WORK_SILENCE_SECONDS: Final = 0.1  # between two notifications of ready tasks, on average
WORK_BURST_SECONDS: Final = 4 * WORK_SILENCE_SECONDS  # A few tasks in quick succession are each announced.


class Announcer:
    """It has no lock, because a race costs only one more notification."""

    def __init__(self) -> None:
        self._send: Callable[[], None] = _send_on_own_connection
        self._silent_until = self._work_silent_until = 0.0

    def announce(self, *, adds_work: bool) -> None:
        now = time.monotonic()
        silent_until = self._work_silent_until - WORK_BURST_SECONDS if adds_work else self._silent_until
        if now < silent_until or not settings.ORBIT.database_notify:
            return
        self._silent_until = now + SILENCE_SECONDS
        if adds_work:
            self._work_silent_until = max(now, self._work_silent_until) + WORK_SILENCE_SECONDS
        self._send()

    @contextmanager
    def sending_with(self, send: Callable[[], None]) -> Iterator[None]:
        """Lets a server leave the sending to its listener, so that no request waits for the database."""
        before, self._send = self._send, send
        try:
            yield
        finally:
            self._send = before


def _send_on_own_connection() -> None:
    if (channel := backend_of(connections[DATABASE]).channel) is not None:
        try:
            channel.notify("")
        except Error as error:  # The commit has happened, and a poll finds its events.
            telemetry.database_failed("notification", error)


announcer: Final = Announcer()
