"""Wakes a relay when a transaction that wrote to the outbox has committed. A failure is only logged.

A datagram reaches a relay on the same machine, and PostgreSQL's notification one on any machine. After a notification,
a process skips further ones for a short *silence*, during which the relay polls. The silence is `LONE_SECONDS`, or
longer if the process commits in quick succession.
"""

import hashlib
import logging
from collections import defaultdict
from collections.abc import Mapping
from datetime import datetime
from functools import lru_cache
from typing import Any
from weakref import WeakKeyDictionary

from django.conf import settings
from django.db import Error as DatabaseError
from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper

from orbit_sdk.client import in_memory
from orbit_sdk.contract import notifications
from orbit_sdk.contract.outbox.wakeups import IS_SUPPORTED, socket_address, wake_relay
from orbit_sdk.worker.internals.django import runs_commit_hooks

_log = logging.getLogger("orbit_sdk.outbox")
REFUSED_SECONDS = 60.0  # the pause after a failed NOTIFY, because each failure is logged and may wait for a lock

_socket_address = lru_cache(socket_address)
_throttles: defaultdict[tuple[str, str], notifications.Throttle] = defaultdict(notifications.Throttle)
# The destinations that each connection has yet to notify.
_to_notify: WeakKeyDictionary[BaseDatabaseWrapper, set[str]] = WeakKeyDictionary()
_due_times: WeakKeyDictionary[BaseDatabaseWrapper, datetime] = WeakKeyDictionary()


def due_time_of_command(using: str, now: datetime) -> datetime:
    """Return the `next_attempt_at` of a new command.

    The commands of one transaction share their due time, so that relays see them as a group. After a rollback, the next
    transaction's commands get the old time, which only makes them due earlier.
    """
    connection = connections[using]
    if not runs_commit_hooks(connection):
        return now
    due_at = _due_times.setdefault(connection, now)
    connection.on_commit(lambda: _due_times.pop(connection, None))
    return due_at


def wake_relay_on_commit(using: str, destination: str) -> None:
    in_memory.note_outbox_entry()
    connection = connections[using]
    notifies = uses_notifications(connection)
    # Only Linux has the datagrams.
    can_reach_relay = IS_SUPPORTED or notifies
    if not can_reach_relay or not runs_commit_hooks(connection):
        return
    if notifies:
        _to_notify.setdefault(connection, set()).add(destination)
    connection.on_commit(lambda: _wake(connection, destination), robust=True)


def _wake(connection: BaseDatabaseWrapper, destination: str) -> None:
    """Wake the relay, with at most one notification for each commit and destination.

    Every write registers this callback, because the rollback of a savepoint would drop an earlier write's.
    """
    if IS_SUPPORTED:
        wake_relay(address_of(connection.settings_dict, destination))
    # Inside a transaction, NOTIFY would wait for the next commit.
    if destination in _to_notify.get(connection, ()) and notifications.is_idle(connection.connection):
        _to_notify[connection].discard(destination)
        _notify(connection, destination)


def _notify(connection: BaseDatabaseWrapper, destination: str) -> None:
    # This uses the driver directly, so that Django neither counts the statement nor connects for it.
    session = connection.connection
    throttle = _throttles[connection.alias, destination]
    silence_seconds = throttle.admit()
    if silence_seconds is None:  # The previous silence still lasts.
        return
    payload = notifications.STREAM if silence_seconds > notifications.LONE_SECONDS else ""
    try:
        with connection.wrap_database_errors:
            notifications.notify(session, channel_of(destination), payload)
    except DatabaseError as error:
        _log.info("The relay cannot be notified, so it finds the entry at its next poll: %s", error)
        if not session.closed:  # The database refused NOTIFY itself, so the next one would fail too.
            throttle.pause(REFUSED_SECONDS)


def uses_notifications(connection: BaseDatabaseWrapper) -> bool:
    if connection.vendor != "postgresql":
        return False
    backends = getattr(settings, "TASKS", None)
    if not isinstance(backends, dict):
        return False
    options_of_backends = [
        backend.get("OPTIONS") or {}
        for backend in backends.values()
        if isinstance(backend, dict) and "BACKEND" in backend
    ]
    # Without a backend, no relay listens. The backends share the outbox, so any of them can turn notifications off.
    return bool(options_of_backends) and all(options.get("NOTIFY", True) for options in options_of_backends)


def channel_of(destination: str) -> str:
    return f"orbit_outbox_{hashlib.sha256(destination.encode()).hexdigest()[:8]}"


def address_of(database: Mapping[str, Any], destination: str) -> bytes:
    name, host, port = str(database["NAME"]), str(database.get("HOST") or ""), str(database.get("PORT") or "")
    return _socket_address(engine=database["ENGINE"], name=name, host=host, port=port, destination=destination)
