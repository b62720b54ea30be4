"""Refuses the writes that atomic work makes through another connection than its own, which a retry would repeat."""

import inspect
import os
import re
import threading
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any

from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.signals import connection_created

from orbit_sdk import attempt_scope
from orbit_sdk.contrib.django.models import OutboxCommand, OutboxEntry
from orbit_sdk.worker.outcomes import Fail
from orbit_sdk.worker.running.django_connections import known_connections

_CODE = "WRITE_OUTSIDE_TRANSACTION"
_WRITE = re.compile(r"(?:\s|/\*.*?\*/|--[^\n]*)*+(?:INSERT|UPDATE|DELETE|REPLACE|MERGE|TRUNCATE)\b", re.I | re.S)
_REPEATABLE_WRITERS = ("logging", "django.core.cache.backends.db")  # modules whose writes do no harm twice
_OTHER_THREAD = (
    "another thread tried to write to the database {own!r}, outside the atomic transaction. "
    "Write in the function's own thread, and use async_to_sync() instead of asyncio.run()"
)
_OTHER_DATABASE = (
    "the function tried to write to the database {other!r}, but its atomic transaction is in {own!r}. "
    "Set atomic={other!r}, or put a write that may repeat inside transaction.atomic({other!r}, durable=True)"
)


@contextmanager
def confined_to(connection: BaseDatabaseWrapper) -> Iterator[None]:
    """Raise Fail at a write outside the connection's transaction, and again at the end, in case nobody saw it."""
    _watch_other_threads()
    for one in connections.all(initialized_only=True):
        _watch(one)
    guard = _Guard(connection)
    try:
        with attempt_scope.entered(attempt_scope.current()._replace(write_guard=guard.check)):
            yield
    finally:
        refusal = guard.close()
    if refusal is not None:
        raise Fail(_CODE, refusal)


def writes_to_outbox(sql: str) -> bool:
    return bool(_WRITE.match(sql)) and (OutboxEntry._meta.db_table in sql or OutboxCommand._meta.db_table in sql)


class _Guard:
    """Refuses a write only while that still fails the work, and so not after its end or in a forked process."""

    def __init__(self, connection: BaseDatabaseWrapper) -> None:
        self._own = connection
        self._pid = os.getpid()
        self._lock = threading.Lock()
        self._is_closed = False
        self._refusal: str | None = None

    def check(self, connection: BaseDatabaseWrapper, sql: str) -> None:
        if connection is self._own or not _WRITE.match(sql) or os.getpid() != self._pid:
            return
        is_other_database = connection.alias != self._own.alias
        if _may_repeat(connection) or (is_other_database and writes_to_outbox(sql)):
            return
        message = _OTHER_DATABASE if is_other_database else _OTHER_THREAD
        with self._lock:
            if not self._is_closed:
                self._refusal = message.format(own=self._own.alias, other=connection.alias)
                raise Fail(_CODE, self._refusal)

    def close(self) -> str | None:
        with self._lock:
            self._is_closed = True
            return self._refusal


def _may_repeat(connection: BaseDatabaseWrapper) -> bool:
    """Django never opens a durable block itself, so one shows that the project wants a separate commit."""
    if any(getattr(block, "durable", False) for block in connection.atomic_blocks):
        return True
    callers = traceback.walk_stack(inspect.currentframe())
    return any(frame.f_globals.get("__name__") in _REPEATABLE_WRITERS for frame, _ in callers)


@cache
def _watch_other_threads() -> None:
    connection_created.connect(_watch)
    for connection in known_connections():
        _watch(connection)


def _watch(connection: BaseDatabaseWrapper, **signal_arguments: object) -> None:
    if _execute_guarded not in connection.execute_wrappers:
        connection.execute_wrappers.insert(0, _execute_guarded)  # An open `execute_wrapper()` will pop the last one.


def _execute_guarded(execute: Callable[..., Any], sql: object, params: Any, many: bool, context: dict[str, Any]) -> Any:
    guard = attempt_scope.current().write_guard
    if guard is not None and isinstance(sql, str):
        guard(context["connection"], sql)
    return execute(sql, params, many, context)
