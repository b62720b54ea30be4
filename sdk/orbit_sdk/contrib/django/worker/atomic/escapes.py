"""Refuses writes that would escape the transaction of an atomic task or step, because a retry would repeat them.

A write escapes if it uses another connection: that of another thread, or of another database. A call of a task escapes
if its write to the outbox does, or if it bypasses the outbox. The guard is kept in `attempt_scope`, which also applies
to the work that the attempt hands to other threads.
"""

import inspect
import mmap
import re
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any, NoReturn

from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.signals import connection_created

from orbit_sdk.contrib.django.models import OutboxCommand, OutboxEntry
from orbit_sdk.models import attempt_scope
from orbit_sdk.worker.databases.django_connections import known_connections
from orbit_sdk.worker.internals.django import add_execute_wrapper, is_in_durable_block
from orbit_sdk.worker.outcomes import Fail

# Matches any leading comments, a WITH clause up to its first write, the verb with its modifiers, and the table.
_WRITE = re.compile(
    r"(?:\s|/\*.*?\*/|--[^\n]*)*+"
    r"(?:WITH\b(?:'[^']*+'|[^'])*?[()]\s*(?=INSERT\s|UPDATE\s|DELETE\s|MERGE\s))?"
    r"(?P<verb>(?:INSERT|UPDATE|DELETE|REPLACE|MERGE|TRUNCATE)\b(?:\s+(?:OR\s+\w+|IGNORE|INTO|FROM|TABLE|ONLY)\b)*)"
    r'\s*(?P<table>(?:"[^"]*"|`[^`]*`|[\w.$])*)',
    re.I | re.S,
)
_REPEATABLE_WRITERS = ("logging", "django.core.cache.backends.db")  # modules whose writes do no harm twice
# The prefixes of the tables for the state of tasks, such as their progress. Of these, only calls are guarded.
_STATE_TABLES = ("orbit_outbox_", "orbit_celery_", "django_celery_results_")
_CELERY_CALLS = ("INSERT INTO orbit_celery_delivery", "INSERT INTO orbit_celery_revocation")  # They precede the outbox.
_SQLITE_WRITE_LOCK = ("BEGIN IMMEDIATE", "BEGIN EXCLUSIVE")
_CODE = "WRITE_OUTSIDE_TRANSACTION"
_CALL_IN_OTHER_THREAD = (
    "a call of a task from another thread would be outside the atomic transaction. Make it in the function's own "
    "thread. From async code, use async_to_sync() instead of asyncio.run(), and sync_to_async() for Celery's delay()"
)
_CALL_IN_OTHER_DATABASE = (
    "a call of a task is stored in the database {other!r}, outside the atomic transaction in {own!r}. "
    "Use context.publish(), or put a call that may repeat inside transaction.atomic({other!r}, durable=True)"
)
_DIRECT_CALL = (
    "the call of {name} bypasses the outbox, so it would be outside the atomic transaction. "
    "Use the outbox or context.publish(), or make a call that a crash may lose in transaction.on_commit()"
)
_OTHER_THREAD = (
    "{write} in the database {own!r} from another thread would be outside the atomic transaction. "
    "Write in the function's own thread, and use async_to_sync() instead of asyncio.run()"
)
_OTHER_DATABASE = (
    "{write} in the database {other!r} would be outside the atomic transaction in {own!r}. "
    "Set atomic={other!r}, or put a write that may repeat inside transaction.atomic({other!r}, durable=True)"
)


@contextmanager
def refusing_escapes(connection: BaseDatabaseWrapper) -> Iterator[None]:
    """Make each write outside the transaction raise Fail. The block fails even if it catches that."""
    _watch_other_threads()
    for thread_connection in connections.all(initialized_only=True):
        _watch(thread_connection)
    guard = _Guard(connection)
    try:
        with attempt_scope.entered(attempt_scope.current()._replace(write_guard=guard)):
            yield
    finally:
        guard.close()
    if guard.refusal is not None:
        raise Fail(_CODE, guard.refusal)


def writes_to_outbox(sql: str) -> bool:
    return bool(_WRITE.match(sql)) and (OutboxEntry._meta.db_table in sql or OutboxCommand._meta.db_table in sql)


class _Guard:
    def __init__(self, connection: BaseDatabaseWrapper) -> None:
        self.connection = connection
        # A process pool that the work forks can outlive it, so this flag is in shared memory.
        self._has_ended = mmap.mmap(-1, 1)
        self.refusal: str | None = None

    def check_statement(self, connection: BaseDatabaseWrapper, sql: str) -> None:
        if connection is self.connection or self._has_ended[0]:
            return
        is_other_thread = connection.alias == self.connection.alias
        # The work has SQLite's lock, so this would wait until it fails, and the writes in it would never be seen here.
        if is_other_thread and sql in _SQLITE_WRITE_LOCK and not _has_repeatable_writer():
            self._refuse(_OTHER_THREAD.format(write="a transaction", own=connection.alias))
        match = _WRITE.match(sql)
        # Django never opens a durable block itself, so one shows that the project wants a separate commit.
        if not match or is_in_durable_block(connection) or _has_repeatable_writer():
            return
        table = re.sub('["`]', "", match["table"])
        write = " ".join([*match["verb"].split(), table])  # The rest of the statement can contain secrets.
        if not table.startswith(_STATE_TABLES):
            template = _OTHER_THREAD if is_other_thread else _OTHER_DATABASE
        elif writes_to_outbox(sql) or write in _CELERY_CALLS:
            template = _CALL_IN_OTHER_THREAD if is_other_thread else _CALL_IN_OTHER_DATABASE
        else:
            return
        self._refuse(template.format(write=write, own=self.connection.alias, other=connection.alias))

    def check_direct_call(self, name: str) -> None:
        if not self._has_ended[0] and not _has_repeatable_writer():
            self._refuse(_DIRECT_CALL.format(name=name))

    def _refuse(self, reason: str) -> NoReturn:
        self.refusal = reason
        raise Fail(_CODE, reason)

    def close(self) -> None:
        self._has_ended[0] = 1


def _has_repeatable_writer() -> bool:
    """Whether the current write comes from logging or the cache, and so may happen twice."""
    callers = traceback.walk_stack(inspect.currentframe())
    return any(frame.f_globals.get("__name__") in _REPEATABLE_WRITERS for frame, _ in callers)


@cache
def _watch_other_threads() -> None:
    connection_created.connect(_watch)
    for connection in known_connections():  # those of all threads
        _watch(connection)


def _watch(connection: BaseDatabaseWrapper, **signal_arguments: object) -> None:
    add_execute_wrapper(connection, _execute_guarded)


def _execute_guarded(execute: Callable[..., Any], sql: object, params: Any, many: bool, context: dict[str, Any]) -> Any:
    guard = attempt_scope.current().write_guard
    if guard is not None and isinstance(sql, str):
        guard.check_statement(context["connection"], sql)
    return execute(sql, params, many, context)
