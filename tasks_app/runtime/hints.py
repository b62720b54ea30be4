"""Tells this process's claim scheduler and long polls, and the other servers, about commits.

A hint stays in this process. An *announcement* is a database notification without content, which makes the other
servers poll. Losing either only causes a delay.
"""

import logging
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from enum import Enum
from typing import Final

from django.conf import settings
from django.db import Error, connections

from tasks_app.databases.backend import backend_of
from tasks_app.databases.transactions import DATABASE
from tasks_app.observability import telemetry

logger = logging.getLogger(__name__)
DUE_SOON_US = 1_000_000  # A task that is due within this time gets a hint. Later ones are left to the sweeps.

# For this long after a notification, the process sends no other. A notified server keeps polling for longer than that,
# so it also finds the events that were not announced.
SILENCE_SECONDS: Final = 0.5
WORK_SILENCE_SECONDS: Final = 0.02  # the average interval between announcements of ready tasks
WORK_BURST_SECONDS: Final = 4 * WORK_SILENCE_SECONDS  # A few tasks in quick succession are each announced.


class HintKind(Enum):
    WORK_ADDED = "work_added"
    DUE_SOON = "due_soon"  # a task was scheduled within `DUE_SOON_US`
    CAME_DUE = "came_due"  # a task of the application is due; another node may have made it claimable
    PERMIT_FREED = "permit_freed"  # a task of the queue or its application ended or was released
    LIMITS_CHANGED = "limits_changed"  # of the queue, or of the namespace if no queue is given; includes pausing
    TASK_CHANGED = "task_changed"  # the revision of a task grew; detail: its state
    CANCEL_REQUESTED = "cancel_requested"
    ATTEMPT_REVOKED = "attempt_revoked"  # a reservation or a lease is gone; detail: the reason
    CHILD_ENDED = "child_ended"
    CREDENTIAL_CHANGED = "credential_changed"  # revoked, expired or narrowed


@dataclass(frozen=True, slots=True)
class Hint:
    kind: HintKind
    application_id: str = ""
    namespace_id: str = ""
    queue_id: str = ""
    task_id: str = ""
    session_id: str = ""
    attempt_id: str = ""
    handler_ref: int = 0
    priority: int | None = None  # WORK_ADDED: of the task, where it is known
    detail: str = ""
    resource_key: bool = True  # PERMIT_FREED: whether a resource key may have been freed too


Listener = Callable[[Hint], None]
_listeners: list[Listener] = []


def subscribe(listener: Listener) -> Callable[[], None]:
    """`listener` runs in the publisher's thread, and must not block. Call the result to unsubscribe."""
    _listeners.append(listener)
    return lambda: _listeners.remove(listener)


def publish(*hints: Hint) -> None:
    for listener in tuple(_listeners):
        for hint in hints:
            try:
                listener(hint)
            except Exception:
                # The commit has happened: a listener's error must not make the operation look failed.
                logger.exception("a listener failed on %s", hint)


class Announcer:
    """Sends announcements at a limited rate. It has no lock, because a race costs only one more notification."""

    def __init__(self) -> None:
        self._send: Callable[[], None] = _send_on_own_connection
        self._silent_until = self._work_silent_until = 0.0

    def announce(self, *, adds_work: bool) -> None:
        """Sends an announcement, unless one was sent too recently. `adds_work` means that tasks became ready."""
        now = time.monotonic()
        # Each announcement of work moves `_work_silent_until` on by one interval. They stop only once it is
        # WORK_BURST_SECONDS ahead of the clock, so a few can follow each other at once.
        silent_until = self._work_silent_until - WORK_BURST_SECONDS if adds_work else self._silent_until
        if now < silent_until or not settings.ORBIT.database_notify:
            return
        self._silent_until = now + SILENCE_SECONDS
        if adds_work:
            self._work_silent_until = max(now, self._work_silent_until) + WORK_SILENCE_SECONDS
        self._send()

    @contextmanager
    def sending_with(self, send: Callable[[], None]) -> Iterator[None]:
        """Lets a server send from the thread that listens for notifications, so that no request waits for that."""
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
