"""Keeps the project's `migrate` from blocking queries while a change to one of Orbit's tables waits for its lock.

Such a change gives way after a moment, says what it is waiting for, and is tried again. On PostgreSQL, a migration
keeps its earlier locks meanwhile, so it must change at most one existing table.

The underscore keeps Django from loading this module as a migration.
"""

import re
import sys
from collections.abc import Callable
from functools import partial
from typing import Any

from django.apps import AppConfig
from django.db import DatabaseError, connections, transaction
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.models.signals import post_migrate, pre_migrate

from orbit_sdk.contract.schema_changes import LOCK_TIMEOUT_MS, LOCK_WAIT_TIMEOUT, WaitReporter, is_repetition
from orbit_sdk.worker.internals.django import add_execute_wrapper, remove_execute_wrapper

_LOCK_NOT_AVAILABLE = "55P03"
# The project's own tables may refer to Orbit's, so only the statement's target counts.
_OWN_CHANGE = re.compile(
    r"(ALTER|CREATE|DROP) (TABLE|(UNIQUE )?INDEX)( CONCURRENTLY)?( IF EXISTS)?( \S+ ON)?"
    r" (\S+\.)?[\"`]?orbit_(outbox|celery)_"
)
_REPORTER = WaitReporter(lambda line: sys.stderr.write(f"\n{line}\n"))


def report_waits(app: AppConfig) -> None:
    pre_migrate.connect(_start, sender=app)
    post_migrate.connect(_stop, sender=app)


def _start(using: str, **kwargs: object) -> None:
    _stop(using)  # A run that failed has sent no `post_migrate`.
    add_execute_wrapper(connections[using], _retry_own_changes)


def _stop(using: str, **kwargs: object) -> None:
    remove_execute_wrapper(connections[using], _retry_own_changes)


def _retry_own_changes(execute: Callable[..., Any], sql: Any, params: Any, many: bool, context: dict[str, Any]) -> Any:
    connection = context["connection"]
    if not (isinstance(sql, str) and _OWN_CHANGE.match(sql)):
        return execute(sql, params, many, context)
    change = partial(_REPORTER, execute, sql, params, many, context)
    if connection.vendor == "postgresql":
        if " CONCURRENTLY " in sql:  # It blocks no query.
            return change()
        change = partial(_with_lock_timeout, connection, change)
    while True:
        try:
            return change()
        except DatabaseError as error:
            if connection.vendor == "mysql" and is_repetition(sql, error):  # It cannot roll a migration back.
                return None
            if not _is_lock_timeout(error):
                raise
        _REPORTER.pause(connection)


def _with_lock_timeout(connection: BaseDatabaseWrapper, change: Callable[[], Any]) -> Any:
    """Makes the change in a savepoint, so that a timeout does not end the migration's transaction."""
    with transaction.atomic(connection.alias), connection.cursor() as cursor:
        cursor.execute("SHOW lock_timeout")
        (previous,) = cursor.fetchone()
        cursor.execute(f"SET LOCAL lock_timeout = {LOCK_TIMEOUT_MS}")
        result = change()
        cursor.execute("SELECT set_config('lock_timeout', %s, true)", [previous])
    return result


def _is_lock_timeout(error: DatabaseError) -> bool:
    state = getattr(error.__cause__, "sqlstate", None) or getattr(error.__cause__, "pgcode", None)
    return state == _LOCK_NOT_AVAILABLE or error.args[:1] == (LOCK_WAIT_TIMEOUT,)
