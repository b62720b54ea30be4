"""Lets the background jobs of a process take turns on one of Django's connections, which stays open.

A job that cannot get it soon opens its own, so no job depends on another. Nothing is shared on SQLite, or with a pool.
"""

import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from importlib import import_module
from typing import Any

from orbit_sdk.worker.databases import drivers
from orbit_sdk.worker.databases.guard import guard_of

WAIT_SECONDS_MAX = 0.25
# A connection that stayed open would hide that the database refuses the logins of tasks, so it is replaced at this age.
AGE_SECONDS_MAX = 30.0


class SharedConnection:
    """The connection that the jobs borrow. Each job calls `close` when it ends."""

    def __init__(self, alias: Callable[[], str]) -> None:
        self._alias = alias
        self._connections = import_module("django.db").connections
        self._lock = threading.Lock()
        self._shared: Any = None
        self._expires_at = 0.0
        self._displaced: Any = None  # the borrower's own connection, which is put back afterwards
        self._borrower: int | None = None  # the ID of the thread that has the lock

    @contextmanager
    def borrowed(self) -> Iterator[None]:
        """Make the shared connection this thread's connection during the block, if it becomes free in time."""
        own = self._connections[self._alias()]
        if not _is_replaceable(own):
            yield
            return
        try:
            self._take(own)
            yield
        finally:
            self._give_back()
            own.close()  # The job has used its own connection if the shared one was not free.

    @contextmanager
    def returned(self) -> Iterator[None]:
        """Inside `borrowed`, leave the connection to other jobs during the block. Do not use it in a transaction."""
        own = self._give_back()
        yield
        if own is not None:
            self._take(own)

    def close(self) -> None:
        """Close the connection, or leave that to the job that is using it."""
        if self._lock.acquire(blocking=False):
            try:
                self._discard()
            finally:
                self._lock.release()

    def _take(self, own: Any) -> None:
        """Put the shared connection in the place of `own`, unless another job keeps it for too long."""
        if not self._lock.acquire(timeout=WAIT_SECONDS_MAX):
            return
        self._borrower = threading.get_ident()
        self._displaced = own
        if self._shared is not None and (time.monotonic() >= self._expires_at or _was_closed_by_server(self._shared)):
            self._discard()
        if self._shared is None:
            self._shared = self._connections.create_connection(own.alias)
            self._shared.inc_thread_sharing()
            self._expires_at = time.monotonic() + AGE_SECONDS_MAX
        self._connections[own.alias] = self._shared

    def _give_back(self) -> Any:
        """Restore and return this thread's own connection, if it has borrowed the shared one."""
        if self._borrower != threading.get_ident():
            return None
        own = self._displaced
        self._borrower = None
        try:
            self._connections[own.alias] = own
            guard = None if self._shared is None else guard_of(self._shared)
            if guard is not None:
                guard.end_work()
                # The project's code, such as a hook, may have changed the session's settings.
                if guard.is_in_transaction or guard.is_used_by_project or self._shared.errors_occurred:
                    self._discard()
        finally:
            self._lock.release()
        return own

    def _discard(self) -> None:
        shared, self._shared = self._shared, None
        if shared is not None:
            shared.close()


def _is_replaceable(connection: Any) -> bool:
    guard = guard_of(connection)
    settings = connection.settings_dict
    if guard is None or guard.is_in_transaction:
        return False
    return bool(settings["AUTOCOMMIT"]) and not settings["OPTIONS"].get("pool")


def _was_closed_by_server(connection: Any) -> bool:
    # Where this cannot tell, the next statement fails, and its job tries again.
    descriptor = drivers.descriptor_of(connection.connection)
    return sys.platform != "win32" and descriptor is not None and drivers.may_be_closed(descriptor)
