"""Sends and receives PostgreSQL's notifications on a *session*, a connection of psycopg 2 or 3.

All functions raise the driver's errors. Channels and payloads are Orbit's own text, without quotes or backslashes.
"""

import math
import time
from collections import deque
from typing import Any

# After a notification, a sender stays *silent* for a moment (`Throttle`). This is the usual time.
LONE_SECONDS = 0.015
STREAM_SECONDS = 0.2  # the longer silence of a busy sender, whose commits are less than LONE_SECONDS apart
STREAM = "stream"  # the payload of a notification that announces the longer silence
PAYLOADS_MAX = 1024  # kept until `receive` is called; beyond it, the oldest are dropped
_IDLE = 0  # libpq's status outside a transaction
# This disconnects a frozen listener, for which PostgreSQL would keep notifications until its queue is full.
_DROP_IF_FROZEN = "SELECT set_config('tcp_user_timeout', '60s', false) WHERE current_setting('tcp_user_timeout') = '0'"
# The wait is limited, because another notifying transaction holds a cluster-wide lock while its commit waits for a
# replica.
_NOTIFY = "SELECT set_config('lock_timeout', '250ms', true), pg_notify(%s, %s)"


def is_idle(session: Any) -> bool:
    """Whether the session is open, and a statement would be a transaction of its own."""
    return bool(session and not session.closed and session.autocommit and session.info.transaction_status == _IDLE)


def notify(session: Any, channel: str, payload: str = "") -> None:
    """Send a notification. The session must be idle.

    In a transaction that writes, NOTIFY would make commits wait for each other's flush.
    """
    with session.cursor() as cursor:
        cursor.execute(_NOTIFY, (channel, payload))


def subscribe(session: Any, channel: str) -> Subscription | None:
    """Begin to listen. The session must be idle.

    Return None behind a connection pooler, whose other clients would inherit the LISTEN.
    """
    with session.cursor() as cursor:
        cursor.execute("SELECT pg_backend_pid()")
        if cursor.fetchone()[0] != session.info.backend_pid:  # A pooler announces a process ID that it has made up.
            return None
        cursor.execute(_DROP_IF_FROZEN)
        cursor.execute(f'LISTEN "{channel}"')
    return Subscription(session)


class Subscription:
    """Collects the payloads that a listening session receives.

    Call `receive` before waiting for `fileno` to become readable, because statements also read from the socket.
    """

    def __init__(self, session: Any) -> None:
        self.received_at = -math.inf
        self._session = session
        self._payloads: deque[str] = deque(maxlen=PAYLOADS_MAX)
        self._is_psycopg3 = hasattr(session, "add_notify_handler")
        if self._is_psycopg3:
            session.add_notify_handler(self.append)
        else:
            session.notifies = self  # psycopg 2 calls its `append`.

    def fileno(self) -> int:
        return int(self._session.fileno())

    def receive(self) -> list[str]:
        if self._is_psycopg3:
            self._session.pgconn.consume_input()
            while notification := self._session.pgconn.notifies():
                self._add(notification.extra.decode(errors="replace"))
        else:
            self._session.poll()
        payloads = list(self._payloads)
        self._payloads.clear()
        return payloads

    def append(self, notification: Any) -> None:
        self._add(notification.payload)

    def _add(self, payload: str) -> None:
        self._payloads.append(payload)
        self.received_at = time.monotonic()


class Throttle:
    """Keeps a process silent for a moment after each notification, so that a busy one does not notify for every commit.

    A skipped notification is never sent: the receiver polls during each silence, and once after it. There is no lock,
    because a forked process could inherit a held one. A race only costs one more notification.
    """

    def __init__(self) -> None:
        self._silent_until = self._skipped_at = -math.inf

    def admit(self) -> float | None:
        """After a commit, return None to skip its notification, or else the seconds of silence after it."""
        now = time.monotonic()
        if now < self._silent_until:
            self._skipped_at = now
            return None
        seconds = STREAM_SECONDS if now - self._skipped_at < LONE_SECONDS else LONE_SECONDS
        self._silent_until = now + seconds
        return seconds

    def pause(self, seconds: float) -> None:
        self._silent_until = time.monotonic() + seconds
