"""Resets Django's database connections around each task, as Django does around each web request.

In a program without Django, these functions do nothing. In a test, a task *borrows* the test's connections, whose
transactions must stay open. On SQLite, a transaction that has read cannot wait for the write lock, so a worker takes
that lock when the transaction begins.
"""

import asyncio
import math
import os
import sys
import threading
import time
import weakref
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from contextlib import asynccontextmanager, contextmanager, nullcontext, suppress
from contextvars import ContextVar
from functools import cache
from importlib import import_module
from types import ModuleType
from typing import Any

from orbit_sdk.worker.databases.guard import TASK_WAIT_SECONDS, guard_new_connections, guard_of
from orbit_sdk.worker.databases.releasing import Releaser, ReleasingExecutor, releasing
from orbit_sdk.worker.internals.asgiref import use_executor
from orbit_sdk.worker.internals.django import open_blocks, take_pools
from orbit_sdk.worker.internals.python import members_of
from orbit_sdk.worker.reporting.events import logger
from orbit_sdk.worker.reporting.observers import errors_printed

_LEFT_OPEN = "a task left a transaction open on the database %r: it was rolled back"
_thread = threading.local()
# In a test: how many atomic blocks the test has open, by alias, and the aliases on which it has a transaction.
_borrowed: ContextVar[dict[str, int] | None] = ContextVar("orbit_borrowed_blocks", default=None)
_borrowed_transactions: ContextVar[frozenset[str]] = ContextVar("orbit_borrowed_transactions", default=frozenset())
_known: weakref.WeakSet[Any] = weakref.WeakSet()  # the connections of all threads, which a fork must disown
_inherited: list[Any] = []  # kept after a fork: garbage-collecting one would end the parent's database session


@contextmanager
def fresh_connections(*, keeps_own: bool = False) -> Iterator[None]:
    """Reset a worker thread's connections before and after the block. A failure is printed, not raised.

    With `keeps_own`, one that has run only Orbit's statements stays open beyond CONN_MAX_AGE, until the caller closes
    it.
    """
    reset_connections(keeps_own=keeps_own)
    try:
        yield
    finally:
        reset_connections(keeps_own=keeps_own)


class TaskResets(threading.local):
    """`fresh_connections` for threads that run one task after another, and no other queries.

    The reset after a task then also serves the next one, unless a connection has become too old in between.
    """

    _fresh_until = -math.inf

    def __enter__(self) -> None:
        if time.monotonic() >= self._fresh_until:
            reset_connections()

    def __exit__(self, *exception: object) -> None:
        self.invalidate()
        self._fresh_until = reset_connections()

    def invalidate(self) -> None:
        """Call this if other code may use the thread's connections before the next task."""
        self._fresh_until = -math.inf


@contextmanager
def borrowed_connections() -> Iterator[None]:
    """Let a task use a test's connections: roll back what the block leaves open, but keep the test's transactions."""
    connections = _connections()
    if connections is None:
        yield
        return
    _watch_new_connections()
    callers_connections = connections.all(initialized_only=True)
    depths = {connection.alias: len(open_blocks(connection)) for connection in callers_connections}
    in_transaction = frozenset(connection.alias for connection in callers_connections if _is_in_transaction(connection))
    try:
        with _borrowed.set(depths), _borrowed_transactions.set(in_transaction):
            yield
    finally:
        for connection in connections.all(initialized_only=True):
            with errors_printed(f"resetting the database connection {connection.alias!r}"):
                _leave_atomic_blocks(connection, depths.get(connection.alias, 0))
                if _has_left_autocommit(connection, in_transaction):
                    connection.rollback()
                    connection.set_autocommit(True)
                    logger.warning(_LEFT_OPEN, connection.alias)


def borrowed_blocks(alias: str) -> int | None:
    """Return the number of a test's open atomic blocks, or None in a worker."""
    depths = _borrowed.get()
    return None if depths is None else depths.get(alias, 0)


def has_own_transaction(*, besides: object = None) -> bool:
    """Whether the task has opened a transaction. A borrowed one does not count, nor one on the connection `besides`."""
    connections = _connections()
    if connections is None:
        return False
    for connection in connections.all(initialized_only=True):
        if connection is besides:
            continue
        has_own_block = len(open_blocks(connection)) > (borrowed_blocks(connection.alias) or 0)
        if has_own_block or _has_left_autocommit(connection, _borrowed_transactions.get()):
            return True
    return False


def _has_left_autocommit(connection: Any, borrowed_transactions: frozenset[str]) -> bool:
    """Whether the task has begun a transaction on a connection that was in autocommit mode."""
    began_in_autocommit = connection.alias not in borrowed_transactions and connection.settings_dict["AUTOCOMMIT"]
    return began_in_autocommit and _is_in_transaction(connection)


def _leave_atomic_blocks(connection: Any, depth: int) -> None:
    left_open = open_blocks(connection)[depth:]
    if left_open:
        for block in reversed(left_open):
            # Any exception class makes an atomic block roll back.
            block.__exit__(RuntimeError, None, None)
        logger.warning(_LEFT_OPEN, connection.alias)


def _is_in_transaction(connection: Any) -> bool:
    # A BEGIN in plain SQL counts too, if the driver reports it.
    driver = connection.connection
    if driver is None:
        return False
    if not connection.autocommit:
        return True
    if connection.vendor == "postgresql":
        return driver.info.transaction_status in (2, 3)  # libpq's PQTRANS_INTRANS and PQTRANS_INERROR
    return bool(connection.vendor == "sqlite" and driver.in_transaction)


class ResettingExecutor(ThreadPoolExecutor):
    """An event loop's default executor. Its threads outlive tasks, and must not keep their connections."""

    def submit[**P, T](self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        def call() -> T:
            with fresh_connections(), releasing() if is_in_a_django_project() else nullcontext():
                return function(*args, **kwargs)

        return super().submit(call)


@contextmanager
def releasing_at_awaits() -> Iterator[None]:
    """Surround an attempt whose coroutine makes its queries in this thread. A test keeps its connections."""
    is_borrowed = _borrowed.get() is not None
    with nullcontext() if is_borrowed else releasing():
        yield


class _ThreadConnections:
    """Closes a thread's connections when it ends. Django does not, and its pool would never get them back."""

    def __init__(self) -> None:
        self.by_alias: dict[str, Any] = {}
        # Only the thread's local storage refers to this object, so the finalizer runs when the thread ends.
        finalizer = weakref.finalize(self, self._close, self.by_alias, os.getpid(), threading.get_ident())
        finalizer.atexit = False

    @staticmethod
    def _close(by_alias: dict[str, Any], pid: int, thread_id: int) -> None:
        # A fork runs the finalizers of the other threads, but their connections still belong to the parent.
        if pid != os.getpid():
            _inherited.append(by_alias)
            return
        for alias, connection in by_alias.items():
            # Django lets only a connection's own thread close it. Other threads may still use a shared connection.
            if thread_id == threading.get_ident() and not connection.allow_thread_sharing:
                with errors_printed(f"closing the database connection {alias!r}"):
                    connection.close()


class DatabaseThreads:
    """Gives each running coroutine its own thread for `sync_to_async`, as Django does for each ASGI request.

    In one shared thread, coroutines would share transactions, and a call that hangs would block all of them.
    """

    def __init__(self) -> None:
        self._idle: list[ThreadPoolExecutor] = []

    @asynccontextmanager
    async def own_thread(self) -> AsyncIterator[Executor | None]:
        """The block ends only when its thread is idle, because a cancelled coroutine's last call may still run."""
        if _connections() is None:
            yield None
            return
        executor = self._idle.pop() if self._idle else ThreadPoolExecutor(1, thread_name_prefix="orbit-database")
        releaser = Releaser()
        releasing_executor = ReleasingExecutor(executor, releaser)
        use_executor(releasing_executor)
        executor.submit(reset_connections)
        executor.submit(releaser.begin)
        try:
            yield releasing_executor
        finally:
            releaser.stop_resting()
            executor.submit(releaser.end)
            reset = asyncio.wrap_future(executor.submit(reset_connections))
            while not reset.done():
                with suppress(asyncio.CancelledError):  # the handler has ended, and its outcome is final
                    await asyncio.shield(reset)
            self._idle.append(executor)


def is_in_a_django_project() -> bool:
    return "django.apps" in sys.modules and bool(sys.modules["django.apps"].apps.ready)


def known_connections() -> list[Any]:
    return members_of(_known)  # This copy is safe while another thread adds a connection.


def disown(inherited: list[Any]) -> None:
    """In a forked process, make Django forget the parent's connections, so that queries open new ones."""
    _inherited.extend(inherited)
    # Otherwise new connections would take the parent's sessions from its pools.
    _inherited.extend(take_pools())
    connections = _connections()
    if connections is None:
        return
    for connection in connections.all(initialized_only=True):
        # A new connection to an in-memory database would find it empty.
        is_in_memory = connection.vendor == "sqlite" and connection.is_in_memory_db()
        if not is_in_memory:
            _inherited.append(connection)
            del connections[connection.alias]


def _connections() -> Any:
    settings = getattr(sys.modules.get("django.conf"), "settings", None)
    if settings is None or not settings.configured:
        return None
    return getattr(sys.modules.get("django.db"), "connections", None)


def _remember(connection: Any, **signal_arguments: Any) -> None:
    _known.add(connection)
    if not hasattr(_thread, "connections"):
        _thread.connections = _ThreadConnections()
    _thread.connections.by_alias[connection.alias] = connection


def _watch_new_connections() -> None:
    signals = sys.modules.get("django.db.backends.signals")
    if signals is not None:
        _remember_new_connections(signals)


@cache
def _remember_new_connections(signals: ModuleType) -> None:
    signals.connection_created.connect(_remember, dispatch_uid=__name__)


def reset_connections(*, keeps_own: bool = False) -> float:
    """Roll back what this thread's connections have left open, and close those that are broken or too old.

    Return the monotonic time until which another reset would change nothing, if they are not used.
    """
    connections = _connections()
    if connections is None:
        return -math.inf
    fresh_until = math.inf
    _watch_new_connections()
    guard_new_connections(connections)
    serialize_transactions(connections)
    for connection in connections.all(initialized_only=True):
        _remember(connection)
        is_reusable = False
        with errors_printed(f"resetting the database connection {connection.alias!r}"):
            is_reusable = _reset(connection, keeps_own)
        if not is_reusable:
            del connections[connection.alias]
        else:
            fresh_until = min(fresh_until, _fresh_until(connection))
    return fresh_until


def _fresh_until(connection: Any) -> float:
    if connection.connection is None:
        return math.inf
    # Django has checked the connection after an error. The next task needs its own check.
    if connection.health_check_done:
        return -math.inf
    return math.inf if connection.close_at is None else float(connection.close_at)


def _reset(connection: Any, keeps_own: bool) -> bool:
    """Reset one connection. Return False if Django's object for it must be replaced."""
    connection.queries_log.clear()
    guard = guard_of(connection)
    if guard is not None:
        guard.between_tasks()
        if keeps_own and not (guard.is_used_by_project or guard.is_in_transaction or connection.errors_occurred):
            return True
    if not connection.in_atomic_block:
        connection.close_if_unusable_or_obsolete()
        if connection.autocommit and _is_in_transaction(connection):  # The task has run BEGIN in plain SQL.
            connection.rollback()
            logger.warning(_LEFT_OPEN, connection.alias)
        return True
    # A task has left an atomic block open. Django never reconnects inside one, so this object must be replaced.
    try:
        if connection.connection is not None and not connection.closed_in_transaction:
            connection.connection.rollback()
    finally:
        connection.close()
    logger.warning(_LEFT_OPEN, connection.alias)
    return False


@cache
def serialize_transactions(connections: Any) -> None:
    """Make SQLite connections take the write lock when a transaction begins, and wait long enough for it."""
    import_module("django.db.backends.signals").connection_created.connect(_wait_for_writers)
    for connection in connections.all(initialized_only=True):
        _wait_for_writers(connection)


def _wait_for_writers(connection: Any, **signal_arguments: Any) -> None:
    if connection.vendor != "sqlite" or connection.connection is None:
        return
    # The project's own `OPTIONS` take precedence.
    options = connection.settings_dict["OPTIONS"]
    if options.get("transaction_mode") is None:
        connection.transaction_mode = "IMMEDIATE"
    has_own_timeout = "timeout" in options or "busy_timeout" in options.get("init_command", "").lower()
    if not has_own_timeout:  # A task may wait for all other slots, which can outlast the default of five seconds.
        connection.connection.execute(f"PRAGMA busy_timeout = {TASK_WAIT_SECONDS * 1000:.0f}")
