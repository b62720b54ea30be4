"""Lets async code call `delay()` and `revoke()`, as it can with any other broker.

Django refuses queries in an event loop, so such a call runs in another thread while the loop waits.
"""

import os
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import copy_context
from functools import cache

from django.db import OperationalError, close_old_connections, connections

from orbit_sdk.worker.running.event_loops import is_in_event_loop

_LOCKED = (
    "In an event loop, Orbit writes through a second connection, and SQLite allows one writer. To use the open "
    "transaction, make the call with sync_to_async(). In a test, you can also use TransactionTestCase."
)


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
    """Make this thread's connections bypass Django's connection pools for the block.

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
