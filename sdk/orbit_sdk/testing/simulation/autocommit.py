"""Imitates a worker's autocommit inside the transaction of a Django TestCase.

With savepoints, a database error undoes only its own statement or atomic block, so the task and the test can go on.
`assertNumQueries` does not count those savepoints.
"""

import secrets
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from typing import Any

from orbit_sdk.worker.databases.django_connections import is_in_a_django_project
from orbit_sdk.worker.internals import django as internals

_PREFIX = "orbit_autocommit_"
_SAVEPOINT_STATEMENTS = ("SAVEPOINT", "RELEASE", "ROLLBACK")


@contextmanager
def imitated_autocommit() -> Iterator[None]:
    with ExitStack() as stack:
        if is_in_a_django_project() and "django.db" in sys.modules:
            for connection in sys.modules["django.db"].connections.all(initialized_only=True):
                is_in_test = internals.has_test_case_block(internals.open_blocks(connection)[-1:])
                if is_in_test and not connection.needs_rollback:
                    stack.enter_context(_imitated_on(connection))
        yield


@contextmanager
def _imitated_on(connection: Any) -> Iterator[None]:
    outer, savepoints = internals.savepoints_of(connection), _Savepoints(connection)
    internals.replace_savepoints(connection, savepoints)
    internals.add_execute_wrapper(connection, savepoints.execute)
    try:
        yield
    finally:
        internals.remove_execute_wrapper(connection, savepoints.execute)
        internals.replace_savepoints(connection, outer)
        savepoints.forget_error()
        queries = [query for query in connection.queries_log if _PREFIX not in str(query["sql"])]
        connection.queries_log.clear()
        connection.queries_log.extend(queries)


class _Savepoints(list[str | None]):
    """Replaces a connection's `savepoint_ids`, because Django has no other hook at the start of a block."""

    def __init__(self, connection: Any) -> None:
        super().__init__(internals.savepoints_of(connection))
        self._connection = connection
        self._test_depth = len(self)  # The savepoints up to here are the test's, and later ones are the task's.

    def append(self, name: str | None) -> None:
        """Add the savepoint of an atomic block that begins, and create one if the task's outermost block has none.

        In a worker, that block would be a transaction, even with `savepoint=False` as in `bulk_create`.
        """
        if name is None and len(self) == self._test_depth:
            self.forget_error()
            name = self._create()
        super().append(name)

    def execute(self, execute: Callable[..., object], sql: object, *arguments: object) -> object:
        is_in_block_of_task = len(self) > self._test_depth
        if is_in_block_of_task:
            return execute(sql, *arguments)
        self.forget_error()
        # Only PostgreSQL undoes more than the failed statement. Savepoint statements are exempt, because releasing our
        # savepoint would release theirs too.
        if self._connection.vendor != "postgresql" or str(sql).lstrip().upper().startswith(_SAVEPOINT_STATEMENTS):
            return execute(sql, *arguments)
        name = self._create()
        try:
            return execute(sql, *arguments)
        except BaseException:
            self._run(self._connection.ops.savepoint_rollback_sql(name))
            raise
        finally:
            self._run(self._connection.ops.savepoint_commit_sql(name))

    def forget_error(self) -> None:
        """Keep an earlier error from marking the test's transaction as broken, unless the connection was closed."""
        self._connection.needs_rollback = self._connection.closed_in_transaction

    def _create(self) -> str:
        name = _PREFIX + secrets.token_hex(8)
        self._run(self._connection.ops.savepoint_create_sql(name))
        return name

    def _run(self, sql: str) -> None:
        with self._connection.wrap_database_errors, closing(self._connection.create_cursor()) as cursor:
            cursor.execute(sql)
