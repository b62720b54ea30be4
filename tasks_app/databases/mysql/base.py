"""The MySQL and MariaDB backend.

Django needs three round trips to open and end a transaction. Here the SET statements are the next statement's preamble,
so only COMMIT needs one of its own.

It never uses START TRANSACTION in an autocommit session. Galera can roll a transaction back between two statements of
one packet. The remaining statements would then commit on their own, and COMMIT would succeed
(docs/internals/decisions/transactions.md). With autocommit off, the remaining statements run in a new transaction
instead, and the packet ends in an error.

A plain read outside a transaction is retried if its connection was lost, so that a server restart does not fail the
next caller. A connection is discarded if its server is gone or refuses writes, and the next may reach another server.

Session variables protect every connection from the server's defaults and `init_connect`. None needs a privilege.
"""

import re
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any, Final

from django.db import IntegrityError
from django.db.backends.mysql import base as mysql_base
from MySQLdb import OperationalError

from tasks_app.databases import time_limits
from tasks_app.databases.backend import Backend
from tasks_app.databases.dialect import with_plain_values
from tasks_app.databases.mysql.dialect import MySQLDialect
from tasks_app.databases.mysql.errors import LOST_CODES
from tasks_app.databases.mysql.schema import DatabaseSchemaEditor
from tasks_app.databases.mysql.upkeep import MySQLUpkeep
from tasks_app.databases.pooled_wrapper import IDLE_SECONDS_BEFORE_PING, PingingWrapper
from tasks_app.databases.time_limits import ROW_LOCK_SECONDS

_NO_LIMIT: Final = 2**64 - 1  # DEFAULT would mean the server's global value

_COMMON: Final = (
    "lc_messages = 'en_US'",  # only the text of an error names the violated constraint
    # With a global autocommit=0, MySQL wrongly reports autocommit as on until the session changes it. The backend
    # relies on that report, so without this assignment, statements outside a transaction would never be committed.
    "autocommit = 1",
    "default_storage_engine = InnoDB",
    "completion_type = 'NO_CHAIN'",  # otherwise COMMIT opens a transaction or disconnects
    "unique_checks = 1",
    "foreign_key_checks = 1",
    "sql_auto_is_null = 0",
    "sql_safe_updates = 0",
    f"sql_select_limit = {_NO_LIMIT}",
    f"max_join_size = {_NO_LIMIT}",
    "sql_big_selects = 1",
    "max_sort_length = 1024",
    "div_precision_increment = 4",
)
# Orbit has its own time limits (`time_limits`). Shorter ones would interrupt lock waits and migrations.
_MARIADB: Final = (
    "check_constraint_checks = 1",
    "max_statement_time = 0",
    "idle_readonly_transaction_timeout = 0",
    "idle_write_transaction_timeout = 0",
)
_MYSQL: Final = ("max_execution_time = 0",)

# For a SET statement. Only MariaDB executes the text in `/*M! … */`, and only MySQL that in `/*!80000 … */`.
ASSIGNMENTS: Final = f"{', '.join(_COMMON)} /*M! , {', '.join(_MARIADB)} */ /*!80000 , {', '.join(_MYSQL)} */"

assert IDLE_SECONDS_BEFORE_PING < time_limits.NEXT_STATEMENT_SECONDS, "MySQL ends idle sessions after that"


_PLAIN_READ = re.compile(r"\s*\(?\s*SELECT\b(?!.*\bFOR\s+UPDATE\b)", re.IGNORECASE | re.DOTALL)


class CursorWrapper(mysql_base.CursorWrapper):
    """Sends pending session settings in the packet of the next statement, and marks a lost connection."""

    def __init__(self, cursor: Any, connection: DatabaseWrapper) -> None:
        super().__init__(cursor)
        self._connection = connection

    def execute(self, query: Any, args: Any = None) -> Any:
        try:
            return self._execute(query, args)
        except OperationalError:
            may_retry = self._connection.is_lost and self._connection.autocommit and _PLAIN_READ.match(query)
            if not may_retry:
                raise
        self._connection.ensure_connection()
        self.cursor = self._connection.connection.cursor()
        return self._execute(query, args)

    def _execute(self, query: Any, args: Any) -> Any:
        preamble = self._connection.take_preamble()
        packet = "; ".join([*preamble, query]) if preamble else query
        self._call(self.cursor.execute, *with_plain_values(packet, args))
        for _ in preamble:
            self.nextset()
        return self.cursor.rowcount

    def executemany(self, query: Any, args: Any) -> Any:
        for statement in self._connection.take_preamble():
            self._call(self.cursor.execute, statement)
        return self._call(self.cursor.executemany, query, args)

    def nextset(self) -> Any:
        return self._call(self._nextset)

    def _nextset(self) -> Any:
        has_next = self.cursor.nextset()
        # The driver also reports "no more results" if the connection ended in the middle of the column names.
        if has_next is None and (code := self.cursor.connection.errno()):
            raise OperationalError(code, self.cursor.connection.error())
        return has_next

    def close(self) -> None:
        """Reads the remaining results. A lost connection has none, and its error was raised already."""
        try:
            self._call(self.cursor.close)
        except OperationalError:
            if not self._connection.is_lost:
                raise

    def _call(self, call: Callable[..., Any], *args: Any) -> Any:
        try:
            return call(*args)
        except OperationalError as error:
            code = error.args[0]
            if code in self.codes_for_integrityerror:
                raise IntegrityError(*error.args) from error
            if code in LOST_CODES:
                self._connection.is_lost = True
            raise


class DatabaseWrapper(PingingWrapper, mysql_base.DatabaseWrapper, Backend):
    """`Backend` and `PooledWrapper` document the members that this overrides."""

    dialect = MySQLDialect()
    sends_batches = True  # A cursor accepts packets,
    has_result_sets = True  # and gives a result for each of their statements.
    session_attributes = ("_used_at", "_lock_wait")  # These go to the pool together with the connection.
    SchemaEditorClass = DatabaseSchemaEditor
    _begin_pending = False  # A transaction has sent no statement yet, so the server has nothing to commit or roll back.
    _lock_wait = ROW_LOCK_SECONDS  # the session's current `innodb_lock_wait_timeout`
    _lock_wait_wanted = ROW_LOCK_SECONDS  # the value for the next transaction

    def get_connection_params(self) -> dict[str, Any]:
        params = super().get_connection_params()
        configured = params.get("init_command")  # a SET statement
        params["init_command"] = f"{configured}, {ASSIGNMENTS}" if configured else f"SET {ASSIGNMENTS}"
        return params

    def get_new_connection(self, conn_params: dict[str, Any]) -> Any:
        self._lock_wait = ROW_LOCK_SECONDS
        self.is_lost = False
        connection = super().get_new_connection(conn_params)
        time_limits.enable_keepalive(connection.fileno())
        return connection

    @property
    def upkeep(self) -> MySQLUpkeep:
        return MySQLUpkeep(self)

    def writing(self, seconds: float) -> AbstractContextManager[None]:
        """Chooses the lock timeout of the next transaction. Nothing needs restoring, because each one sets its own."""
        self._lock_wait_wanted = time_limits.lock_seconds(seconds, default=ROW_LOCK_SECONDS)
        return nullcontext()

    @property
    def channel(self) -> None:
        """None, because MySQL has no notifications."""
        return None

    def transaction_end_sql(self) -> None:
        """Returns no statement with which to wait for a transaction whose COMMIT got no response.

        The caller checks the outcome with a locking read, and on InnoDB that already waits for uncommitted inserts.
        """
        return None

    @contextmanager
    def long_statements(self) -> Iterator[None]:
        """Raises the driver's timeouts for the connections that are opened during the block. Open ones keep theirs."""
        default = self.settings_dict["OPTIONS"]
        seconds = time_limits.STATEMENT_SECONDS_MAX
        self.settings_dict["OPTIONS"] = {**default, "read_timeout": seconds, "write_timeout": seconds}
        try:
            yield
        finally:
            self.settings_dict["OPTIONS"] = default

    def _set_autocommit(self, autocommit: bool) -> None:
        """Does nothing, because `take_preamble` sends the setting with the next statement."""

    def _start_transaction_under_autocommit(self) -> None:
        self._begin_pending = True

    def take_preamble(self) -> list[str]:
        """Returns the pending SET statements, which the caller must send ahead of its own."""
        preamble = []
        # `self.autocommit` is what Django wants. The driver knows the server's actual setting from its last response.
        if bool(self.connection.get_autocommit()) != self.autocommit:
            preamble.append(f"SET autocommit = {int(self.autocommit)}")
        if self._begin_pending:
            self._begin_pending = False
            if self._lock_wait != self._lock_wait_wanted:
                self._lock_wait = self._lock_wait_wanted
                preamble.append(f"SET innodb_lock_wait_timeout = {self._lock_wait}")
        return preamble

    def create_cursor(self, name: Any = None) -> CursorWrapper:
        return CursorWrapper(self.connection.cursor(), self)

    def _commit(self) -> None:
        if not self._never_began():
            super()._commit()  # type: ignore[misc]

    def _rollback(self) -> None:
        if not self._never_began():
            super()._rollback()  # type: ignore[misc]

    def _never_began(self) -> bool:
        pending, self._begin_pending = self._begin_pending, False
        return pending

    def close(self) -> None:
        self._begin_pending = False
        super().close()
