"""Gives Celery's callers a usable database connection: after a loss, and from async code.

Django replaces a lost connection only between requests, and beat or a script may send tasks for days without one.

Django refuses queries in an event loop, so such a call runs in another thread while the loop waits.
"""

import os
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from contextvars import copy_context
from functools import cache, partial

from django.apps import apps
from django.db import Error as DatabaseError
from django.db import OperationalError, close_old_connections, connections

from orbit_sdk.worker.databases.guard import sparing_first_check
from orbit_sdk.worker.running.event_loops import is_in_event_loop
lazy from orbit_sdk.contrib.django.outbox import entries  # Celery may load this before the models.

_UNDEFINED = ("42P01", "42703", 1146, 1054)  # the codes for a missing table or column, in PostgreSQL and in MySQL
_UNDEFINED_IN_SQLITE = ("no such table", "no such column", "has no column named")

_LOCKED = (
    "In an event loop, Orbit writes through a second connection, and SQLite allows one writer. To use the open "
    "transaction, make the call with sync_to_async(). In a test, you can also use TransactionTestCase."
)


# A worker tests the connection once in each task, before the first query. A `delay()` must not use up that test, or the
# task's own first query would go untested.
@sparing_first_check()
def reconnecting[T](function: Callable[[], T], repeat: Callable[[], T] | None = None) -> T:
    """Call `function`. If the connection turns out to be lost outside a transaction, try once more on a new one.

    The second try calls `repeat`, if given, because the first may have committed.
    """
    connection = connections[entries.database()]
    initial_connection = connection.connection
    may_reconnect = initial_connection is not None and connection.autocommit and not connection.in_atomic_block
    try:
        return function()
    except DatabaseError as error:
        if needs_migration(error):  # The error keeps its class, which code that runs before `migrate` may catch.
            error.add_note("The broker orbit:// keeps its messages in your database. Run `manage.py migrate`.")
        if not may_reconnect:
            raise
        is_still_connected = connection.connection is initial_connection and connection.is_usable()
        if is_still_connected:
            raise
        with suppress(DatabaseError):  # mysqlclient refuses to close a connection twice. Django drops it anyway.
            connection.close()
        return (repeat or function)()
    finally:
        # A connection that this call has opened is closed in two cases. While Django starts, a web server may yet fork,
        # and its children would share the connection. With a pool, a thread that ends would never return it.
        must_close = not apps.ready or connection.settings_dict["OPTIONS"].get("pool")
        if initial_connection is None and connection.autocommit and must_close:
            connection.close()


def call_anywhere[T](function: Callable[[], T]) -> T:
    """Call a function that makes queries, also from an event loop or after the connection was lost."""
    return outside_event_loop(partial(reconnecting, function))


def ping() -> None:
    with connections[entries.database()].cursor() as cursor:
        cursor.execute("SELECT 1")


def needs_migration(error: Exception) -> bool:
    codes = (getattr(error.__cause__, "sqlstate", None), getattr(error.__cause__, "pgcode", None), *error.args[:1])
    return any(code in _UNDEFINED for code in codes) or any(words in str(error) for words in _UNDEFINED_IN_SQLITE)


def outside_event_loop[T](function: Callable[[], T]) -> T:
    if not is_in_event_loop() or os.environ.get("DJANGO_ALLOW_ASYNC_UNSAFE"):
        return function()
    return _executor(os.getpid()).submit(copy_context().run, _like_a_request, function).result()


@cache
def _executor(pid: int) -> ThreadPoolExecutor:
    """Each process needs its own pool, because a fork has none of its parent's threads."""
    return ThreadPoolExecutor(thread_name_prefix="orbit-celery")


def _like_a_request[T](function: Callable[[], T]) -> T:
    with _without_pools():
        close_old_connections()
        try:
            return function()
        except OperationalError as error:
            if getattr(error.__cause__, "sqlite_errorname", "").startswith(("SQLITE_BUSY", "SQLITE_LOCKED")):
                error.add_note(_LOCKED)
            raise
        finally:
            close_old_connections()


@contextmanager
def _without_pools() -> Iterator[None]:
    """Bypass Django's connection pools in this thread.

    Waiting for a pool could deadlock: the event loop waits for this thread, and the requests that have the pool's
    connections wait for the loop.
    """
    pooled = {alias: database for alias, database in connections.settings.items() if database["OPTIONS"].get("pool")}
    for alias, database in pooled.items():
        connections[alias].settings_dict = {**database, "OPTIONS": {**database["OPTIONS"], "pool": False}}
    try:
        yield
    finally:
        for alias, database in pooled.items():
            connections[alias].settings_dict = database
