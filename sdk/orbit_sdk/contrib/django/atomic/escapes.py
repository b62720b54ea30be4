"""Warns about writes that escape the transaction of an atomic task or step, because a retry would repeat them.

A write escapes if it uses another connection: that of another thread, or of another database. Every connection gets an
execute wrapper, which passes its statements to the guard of the current attempt, if there is one.
"""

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

from orbit_sdk.contrib.django.models import OutboxCommand, OutboxEntry
from orbit_sdk.internals.django import add_execute_wrapper, is_in_durable_block
from orbit_sdk.models import attempt_scope
from orbit_sdk.worker.databases.django_connections import known_connections
from orbit_sdk.worker.workflows.caller import Caller

# It matches a statement that writes: any leading comments, the verb with its modifiers, and the table.
_WRITE = re.compile(
    r"(?:\s|/\*.*?\*/|--[^\n]*)*+"
    r"(?P<verb>(?:INSERT|UPDATE|DELETE|REPLACE|MERGE|TRUNCATE)\b(?:\s+(?:OR\s+\w+|IGNORE|INTO|FROM|TABLE|ONLY)\b)*)"
    r'\s*(?P<table>(?:"[^"]*"|`[^`]*`|[\w.$])*)',
    re.I | re.S,
)
_REPEATABLE_WRITERS = ("logging", "django.core.cache.backends.db")  # modules whose writes do no harm twice
_OTHER_THREAD = (
    "{write} in the database {own!r} from another thread is outside the atomic transaction, so it can repeat. "
    "Write in the function's own thread, and use async_to_sync() instead of asyncio.run()"
)
_OTHER_DATABASE = (
    "{write} in the database {other!r} is outside the atomic transaction in {own!r}, so it can repeat. "
    "Set atomic={other!r}, or put a write that may repeat inside transaction.atomic({other!r}, durable=True)"
)


@contextmanager
def reporting_escapes(ctx: Caller, connection: BaseDatabaseWrapper) -> Iterator[None]:
    """Warn of writes outside the connection's transaction, once for each database, table and kind of statement."""
    _watch_other_threads()
    for thread_connection in connections.all(initialized_only=True):
        _watch(thread_connection)
    guard = _Guard(ctx, connection)
    try:
        # The scope is a context variable, from which `_execute_guarded` takes the guard in whichever thread it runs.
        with attempt_scope.entered(attempt_scope.current()._replace(write_guard=guard.check)):
            yield
    finally:
        guard.close()


def writes_to_outbox(sql: str) -> bool:
    return bool(_WRITE.match(sql)) and (OutboxEntry._meta.db_table in sql or OutboxCommand._meta.db_table in sql)


class _Guard:
    """Logs the escaping writes of one *work*: one run of an atomic task or step.

    It is silent after the work and in a forked process, where the attempt's log would not take the message.
    """

    def __init__(self, ctx: Caller, connection: BaseDatabaseWrapper) -> None:
        self._ctx = ctx
        self._own = connection
        self._pid = os.getpid()
        self._lock = threading.Lock()
        self._is_closed = False
        self._reported: set[str] = set()

    def check(self, connection: BaseDatabaseWrapper, sql: str) -> None:
        """Log a warning if `sql` writes on another connection than the work's own.

        The exceptions are the writes that `_may_repeat` allows, and those to an outbox in another database.
        """
        if connection is self._own:
            return
        match = _WRITE.match(sql)
        if not match or os.getpid() != self._pid:
            return
        is_other_database = connection.alias != self._own.alias
        if _may_repeat(connection) or (is_other_database and writes_to_outbox(sql)):
            return
        table = re.sub('["`]', "", match["table"])
        write = " ".join([*match["verb"].split(), table])  # The rest of the statement can contain secrets.
        template = _OTHER_DATABASE if is_other_database else _OTHER_THREAD
        message = template.format(write=write, own=self._own.alias, other=connection.alias)
        with self._lock:
            if self._is_closed or message in self._reported:
                return
            self._reported.add(message)
        self._ctx.log.warning("WRITE_OUTSIDE_TRANSACTION: %s", message)

    def close(self) -> None:
        self._is_closed = True


def _may_repeat(connection: BaseDatabaseWrapper) -> bool:
    """Whether the current write may happen twice: it is in a durable block, or comes from logging or the cache.

    Django never opens a durable block itself, so one shows that the project wants a separate commit.
    """
    if is_in_durable_block(connection):
        return True
    callers = traceback.walk_stack(inspect.currentframe())
    return any(frame.f_globals.get("__name__") in _REPEATABLE_WRITERS for frame, _ in callers)


@cache
def _watch_other_threads() -> None:
    """Install the wrapper on all existing and future connections, once per process."""
    connection_created.connect(_watch)
    for connection in known_connections():  # those of all threads
        _watch(connection)


def _watch(connection: BaseDatabaseWrapper, **signal_arguments: object) -> None:
    add_execute_wrapper(connection, _execute_guarded)


def _execute_guarded(execute: Callable[..., Any], sql: object, params: Any, many: bool, context: dict[str, Any]) -> Any:
    guard = attempt_scope.current().write_guard
    if guard is not None and isinstance(sql, str):
        guard(context["connection"], sql)
    return execute(sql, params, many, context)
