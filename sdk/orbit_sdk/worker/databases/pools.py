"""Removes the useless sessions that a failover has left in Django's PostgreSQL pool.

To *drain* a pool is to replace all its sessions.
"""

import math
import time
from collections.abc import Callable
from dataclasses import dataclass
from importlib import import_module
from typing import Any
from weakref import WeakKeyDictionary

from orbit_sdk.contract.watchdog import Request
from orbit_sdk.worker.databases.drivers import descriptor_of, watchdog
from orbit_sdk.worker.internals.optional import health_check_of, replace_health_check
from orbit_sdk.worker.reporting.events import logger

_drained_at: WeakKeyDictionary[Any, float] = WeakKeyDictionary()
_users: WeakKeyDictionary[Any, Any] = WeakKeyDictionary()  # the pool of each of Django's connections


def pool_of(connection: Any) -> Any:
    return getattr(connection, "pool", None) if connection.settings_dict["OPTIONS"].get("pool") else None


def connection_without_pool(alias: str, **default_options: object) -> Any:
    """Return a connection for testing the database. A pool may just be busy, and hides why connecting fails."""
    connection = import_module("django.db").connections.create_connection(alias)
    options = {name: value for name, value in connection.settings_dict["OPTIONS"].items() if name != "pool"}
    connection.settings_dict = {**connection.settings_dict, "OPTIONS": default_options | options}
    return connection


def note_user(connection: Any) -> None:
    """Call this whenever the connection gets a session from its pool, for `is_in_use`."""
    _users[connection] = pool_of(connection)


def is_in_use(pool: Any) -> bool:
    """Whether any thread uses one of the pool's sessions, so that a timeout may mean a busy pool and not an outage.

    The pool's own statistics would count the sessions that it has yet to open as used.
    """
    # `keyrefs` returns a list, so other threads can add connections during the loop.
    for reference in _users.keyrefs():
        user = reference()
        if user is not None and user.connection is not None and _users[user] is pool:
            return True
    return False


def drain(pool: Any) -> None:
    """Before psycopg-pool 3.3, this only notes the time, and a session is replaced when it proves useless."""
    _drained_at[pool] = time.monotonic()
    if hasattr(pool, "drain"):
        pool.drain()


def seconds_since_drain(pool: Any) -> float:
    """Callers use this to avoid replacing sessions that have just been replaced."""
    return time.monotonic() - _drained_at.get(pool, -math.inf)


def limit_health_check(pool: Any, seconds_max: float) -> None:
    # With CONN_HEALTH_CHECKS, the pool itself would wait for a silent session.
    check = health_check_of(pool)
    if check is not None and not isinstance(check, _LimitedCheck):
        replace_health_check(pool, _LimitedCheck(pool, check, seconds_max))


@dataclass(frozen=True)
class _LimitedCheck:
    pool: Any
    check: Callable[[Any], None]
    seconds_max: float

    def __call__(self, session: Any) -> None:
        request = Request(descriptor_of(session), self.seconds_max)  # The watchdog cuts the socket after this time.
        watchdog.watch(request)
        try:
            self.check(session)
        finally:
            watchdog.forget(request)
            if request.was_cut:
                drain(self.pool)
                logger.warning("the database did not respond to a health check, so its connections are replaced")
