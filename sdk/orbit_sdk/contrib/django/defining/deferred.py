"""Loads fields of a task or a result on first access, like the deferred fields of a model.

The result of a running task has fields, such as `enqueued_at`, that cost a query and that most tasks never read.
`defer_fields` leaves their `__slots__` empty, so that Python calls `__getattr__`.
"""

import threading
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, Any

from django.db import connections

from orbit_sdk.worker.running.event_loops import is_in_event_loop

Values = Mapping[str, Any]


class DeferredFields:
    """Fills an empty slot when it is read. A subclass provides the slot `_load_deferred`, outside its fields."""

    __slots__ = ()

    if not TYPE_CHECKING:  # A type checker would accept every misspelled attribute.

        def __getattr__(self, name: str) -> Any:
            # If the slot `_load_deferred` is empty itself, looking it up here would recurse.
            load = None if name == "_load_deferred" else getattr(self, "_load_deferred", {}).get(name)
            if load is not None:
                if load.is_reading_here:  # A log handler or a query wrapper accesses it during the read itself.
                    return load.defaults[name]
                object.__setattr__(self, name, load()[name])
            return object.__getattribute__(self, name)


class DeferredRead:
    """Calls `read` once, on first use, and keeps its values.

    A task can access a deferred field at any point, even where a query is not safe. `read` then runs in another thread.
    """

    def __init__(self, read: Callable[[], Values], defaults: Values) -> None:
        self.defaults = defaults
        self._read_values = read
        self._reading_thread: int | None = None
        self._values: Values | None = None
        self._lock = threading.Lock()

    @property
    def is_reading_here(self) -> bool:
        return self._reading_thread == threading.get_ident()

    def __call__(self) -> Values:
        with self._lock:
            if self._values is None:
                self._values = self._read() if _may_query_here() else self._read_in_thread()
            return self._values

    def _read(self) -> Values:
        self._reading_thread = threading.get_ident()
        try:
            return self._read_values()
        finally:
            self._reading_thread = None

    def _read_in_thread(self) -> Values:
        with ThreadPoolExecutor(1, thread_name_prefix="orbit-result") as thread:
            try:
                return thread.submit(self._read).result()
            finally:
                thread.submit(connections.close_all)


def defer_fields(owner: DeferredFields, names: Sequence[str], load: DeferredRead) -> None:
    object.__setattr__(owner, "_load_deferred", getattr(owner, "_load_deferred", {}) | dict.fromkeys(names, load))
    for name in names:
        object.__delattr__(owner, name)


def _may_query_here() -> bool:
    """Whether a query is safe on this thread's connections.

    Django refuses a query in an event loop. Inside a task's transaction, a query could affect it or fail with it.
    """
    if is_in_event_loop():
        return False
    in_use = connections.all(initialized_only=True)
    if any(connection.errors_occurred and connection.vendor != "sqlite" for connection in in_use):
        return False  # The task may have lost that connection.
    in_transaction = [connection for connection in in_use if connection.in_atomic_block]
    # On SQLite, another thread's connection could deadlock by waiting for the write lock of the task's transaction.
    # So on SQLite the query does run inside that transaction, unless the transaction is broken.
    return all(connection.vendor == "sqlite" and not connection.needs_rollback for connection in in_transaction)
