"""Keeps the stateless sessions that async tasks have released, for as long as CONN_MAX_AGE allows.

A worker may have hundreds of slots for such tasks, so they share these sessions instead of keeping one each.
"""

import os
import threading
import time
from collections.abc import Callable
from typing import Any, NamedTuple

from orbit_sdk.worker.databases import drivers
from orbit_sdk.worker.reporting.observers import errors_printed


class IdleSession(NamedTuple):
    session: Any
    alias: str
    params: dict[str, Any]  # A project may point an alias to another database for each tenant.
    close_at: float | None


_lock = threading.Lock()
_idle: list[IdleSession] = []  # the latest last
_inherited: list[IdleSession] = []  # kept after a fork: garbage-collecting one would end the parent's session


def put(connection: Any, params: dict[str, Any], *, count_max: int) -> None:
    """Take the session out of Django's connection if it may be used again. The oldest makes room for it."""
    if connection.connection is None or connection.errors_occurred or _has_expired(connection.close_at):
        return
    released = IdleSession(connection.connection, connection.alias, params, connection.close_at)
    connection.connection = None
    with _lock:
        _idle.append(released)
        surplus = [idle for idle in _idle if idle.alias == connection.alias][:-count_max]
        for idle in surplus:
            _idle.remove(idle)
    _close(surplus)


def take(alias: str, params: dict[str, Any], works: Callable[[Any], bool]) -> IdleSession | None:
    while True:
        with _lock:
            suitable = [idle for idle in _idle if idle.alias == alias and idle.params == params]
            if not suitable:
                return None
            found = suitable[-1]
            _idle.remove(found)
        if not _has_expired(found.close_at) and works(found.session):
            return found
        _close([found])


def close_all() -> None:
    with _lock:
        sessions, _idle[:] = _idle.copy(), []
    _close(sessions)


def _has_expired(close_at: float | None) -> bool:
    return close_at is not None and time.monotonic() >= close_at


def _close(sessions: list[IdleSession]) -> None:
    for idle in sessions:
        if not drivers.is_closed(idle.session):
            with errors_printed(f"closing the database connection {idle.alias!r}"):
                idle.session.close()


def _forget_parent() -> None:
    global _lock
    _lock = threading.Lock()
    _inherited.extend(_idle)
    _idle.clear()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_forget_parent)
