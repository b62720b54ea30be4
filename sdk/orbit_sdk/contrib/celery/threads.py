"""Lets async code call `delay()` and `revoke()`, which block on any broker. Django refuses queries in an event loop."""

import os
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import copy_context
from functools import cache
from typing import TypeVar

from django.db import OperationalError, close_old_connections, connections

from orbit_sdk.worker.running.event_loops import is_in_event_loop

T = TypeVar("T")
_LOCKED = (
    "In an event loop, Orbit writes through a second connection, and SQLite allows one writer. To use the open "
    "transaction, make the call with sync_to_async(). In a test, you can also use TransactionTestCase."
)


def outside_event_loop(function: Callable[[], T]) -> T:
    """Call `function`, and use another thread for that if this one runs an event loop."""
    if not is_in_event_loop() or os.environ.get("DJANGO_ALLOW_ASYNC_UNSAFE"):
        return function()
    return _executor(os.getpid()).submit(copy_context().run, _like_a_request, function).result()


@cache
def _executor(pid: int) -> ThreadPoolExecutor:
    """One for each process, because a fork has none of its parent's threads."""
    return ThreadPoolExecutor(thread_name_prefix="orbit-celery")


def _like_a_request(function: Callable[[], T]) -> T:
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
    """The event loop waits for this thread, and the requests that hold a pool's connections wait for the loop."""
    pooled = {alias: one for alias, one in connections.settings.items() if one["OPTIONS"].get("pool")}
    for alias, database in pooled.items():
        connections[alias].settings_dict = {**database, "OPTIONS": {**database["OPTIONS"], "pool": False}}
    try:
        yield
    finally:
        for alias, database in pooled.items():
            connections[alias].settings_dict = database
