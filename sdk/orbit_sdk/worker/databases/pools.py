"""Fits Django's PostgreSQL pool to a worker's needs, and removes the useless sessions that a failover has left in it.

To *drain* a pool is to replace all its sessions.
"""

import math
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from importlib import import_module
from typing import Any
from weakref import WeakKeyDictionary

from orbit_sdk.contract.watchdog import Request
from orbit_sdk.worker.databases.drivers import descriptor_of, watchdog
from orbit_sdk.worker.internals.optional import health_check_of, replace_health_check
from orbit_sdk.worker.reporting.events import logger

_DEFAULT_MIN_SIZE = 4  # psycopg's
_RECHECK_SECONDS = 0.5

_resizing = threading.Lock()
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
    return _user_count(pool) > 0


def _user_count(pool: Any) -> int:
    # `keyrefs` returns a list, so other threads can add connections during the loop.
    users = (reference() for reference in _users.keyrefs())
    return sum(user is not None and user.connection is not None and _users[user] is pool for user in users)


def waiting_count(pool: Any) -> int:
    return int(pool.get_stats()["requests_waiting"])


@contextmanager
def growing_after(pool: Any, seconds: float) -> Iterator[None]:
    """Add a session to the pool if the block waits this long for one.

    A synchronous task keeps its session until it ends, so a pool that is smaller than the slots would fail the others.
    """
    is_served = threading.Event()

    def grow_until_served() -> None:
        pause = seconds
        while not is_served.wait(pause):
            _grow(pool)
            pause = _RECHECK_SECONDS  # `_grow` may have counted a session that was on its way to another thread.

    if not pool.get_stats()["pool_available"]:
        threading.Thread(target=grow_until_served, name="orbit-pool-wait", daemon=True).start()
    try:
        yield
    finally:
        is_served.set()


def _grow(pool: Any) -> None:
    with _resizing:
        user_count, min_size, max_size = _user_count(pool), pool.min_size, pool.max_size
        # Sessions that the pool has failed to open, as in an outage or on a full server, must not add up.
        if not user_count or max_size - user_count >= waiting_count(pool):
            return
        pool.resize(max_size + 1, max_size + 1)  # Only a higher minimum makes it connect at once.
        pool.resize(min_size, max_size + 1)
    logger.warning("tasks are waiting for a database connection, so the pool grows to %d", max_size + 1)


def open_on_demand() -> None:
    """Make this process's pools open only the sessions that it uses. A child runs one task at a time."""
    connections = import_module("django.db").connections
    for alias, database in connections.settings.items():
        given = database["OPTIONS"].get("pool")
        options = given if isinstance(given, dict) else {}
        min_size = options.get("min_size", _DEFAULT_MIN_SIZE)
        if given and min_size and connections[alias].vendor == "postgresql":
            connections[alias].close_pool()
            database["OPTIONS"]["pool"] = options | {"min_size": 0, "max_size": options.get("max_size") or min_size}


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
