"""The PostgreSQL backend. Unlike Django's, it keeps no state in a shared session, so it works behind PgBouncer.

Behind such a pooler, each transaction may get another session, so it must apply Orbit's settings (`session.py`) itself.
To save round trips, the driver stays in autocommit mode, and BEGIN and the settings are the first statement's preamble.
A standalone statement gets a preamble too, which applies because PostgreSQL runs a packet as one transaction. A
*direct* connection, which has no pooler, keeps the usual settings in its session, so its plain reads need no preamble.

Only a direct connection prepares statements, and there are no server-side cursors. A connection is discarded if its
server is gone or refuses writes, and the next one may reach another server.

libpq has no timeout for a response. So a background thread shuts down the socket of each overdue request, which makes
the blocked driver call fail.
"""

import logging
import re
import secrets
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from typing import Any, Final

from django.db import Error, InterfaceError, OperationalError
from django.db.backends.postgresql import base as postgresql_base
from django.db.backends.postgresql import operations
from django.db.transaction import TransactionManagementError

from tasks_app.contract import notifications
from tasks_app.contract.watchdog import Request, Watchdog
from tasks_app.databases import time_limits
from tasks_app.databases.backend import Backend, Channel
from tasks_app.databases.dialect import Packet, Parameters, Preparable, with_plain_values
from tasks_app.databases.pooled_wrapper import PingingWrapper
from tasks_app.databases.postgresql import drivers, errors, prepared, session
from tasks_app.databases.postgresql.dialect import PostgreSQLDialect
from tasks_app.databases.postgresql.drivers import IS_PSYCOPG2, Connection, Cursor, driver
from tasks_app.databases.postgresql.schema import DatabaseSchemaEditor
from tasks_app.databases.postgresql.upkeep import PostgreSQLUpkeep
from tasks_app.databases.time_limits import ROW_LOCK_SECONDS
from tasks_app.instants import US_PER_SECOND

_FLAGS: Final = re.IGNORECASE | re.DOTALL
# Matches a packet that has only SELECTs, none of which locks rows.
_PLAIN_READ: Final = re.compile(r"[\s(]*SELECT\b(?!.*(\bFOR\s+(UPDATE|NO|KEY|SHARE)\b|;(?![\s(]*SELECT\b)))", _FLAGS)
_WRITE: Final = re.compile(r"\s*(INSERT|UPDATE|DELETE|MERGE|WITH)\b", _FLAGS)
# These statements cannot run in a transaction, so they get no preamble. They therefore lack Orbit's `search_path`, and
# must name the schema of each table or index.
_NEEDS_NO_TRANSACTION: Final = re.compile(
    r"\s*(VACUUM|(CREATE|DROP)\s+(DATABASE|(UNIQUE\s+)?INDEX\s+CONCURRENTLY))\b", _FLAGS
)
_NUL_IN_SEARCHES: Final = "\x01\uffff"  # sorts next to NUL, and is neither printable nor valid in JSON

logger = logging.getLogger(__name__)

CHANNEL: Final = "orbit_events"
SESSION_NAME: Final = "orbit listener "  # followed by the node's incarnation


class DatabaseOperations(operations.DatabaseOperations):
    connection: DatabaseWrapper

    def last_executed_query(self, cursor: Any, sql: str, params: Any) -> str:
        if isinstance(sql, Packet | Preparable):  # An EXECUTE would not show what ran.
            return self.compose_sql(str(sql), params)
        return str(session.without_preamble(super().last_executed_query(cursor, sql, params) or sql))

    def lookup_cast(self, lookup_type: str, internal_type: str | None = None) -> str:
        """Makes `icontains` use the default collation. In the columns' collation "C", UPPER leaves "é" unchanged."""
        cast = super().lookup_cast(lookup_type, internal_type)
        return cast.replace("UPPER(%s::text)", 'UPPER(%s::text COLLATE "default")')

    def bulk_insert_sql(self, fields: Any, placeholder_rows: Any) -> str:
        """Removes the collation from casts to arrays, which cannot name one."""
        return super().bulk_insert_sql(fields, placeholder_rows).replace(' COLLATE "C"[]', "[]")

    def compose_sql(self, sql: str, params: Any) -> str:
        """Borrows a connection, because writing the parameters into the SQL takes the driver's cursor."""
        with self.connection.borrowed(), self.connection.connection.cursor() as cursor:
            composed = cursor.mogrify(sql, params)
        return composed.decode() if isinstance(composed, bytes) else str(composed)


class DatabaseWrapper(PingingWrapper, postgresql_base.DatabaseWrapper, Backend):
    SchemaEditorClass = DatabaseSchemaEditor
    ops_class = DatabaseOperations
    dialect = PostgreSQLDialect()
    sends_batches = not drivers.IS_PSYCOPG2  # whether each statement of a packet gives a result of its own
    has_result_sets = not drivers.IS_PSYCOPG2
    session_attributes = ("_used_at", "_session_settings", "_prepared")  # These go to the pool with the connection.
    _session_settings: session.Settings | None = None  # what the session already has; None behind a pooler
    _prepared: prepared.PreparedStatements
    _lock_wait = ROW_LOCK_SECONDS
    # The SQL call that took the current transaction's advisory lock. Another connection can make the same call to wait
    # for the transaction's end.
    _transaction_lock = ""

    @property
    def upkeep(self) -> PostgreSQLUpkeep:
        return PostgreSQLUpkeep(self)

    @property
    def channel(self) -> PostgreSQLChannel:
        return PostgreSQLChannel(self)

    def get_connection_params(self) -> dict[str, Any]:
        params = super().get_connection_params()
        del params["read_timeout"]
        return params

    def get_new_connection(self, conn_params: dict[str, Any]) -> drivers.Connection:
        self.is_lost = False
        connection = super().get_new_connection(conn_params)
        connection.autocommit = True
        drivers.return_bytes(connection)
        return connection

    def init_connection_state(self) -> None:
        self._session_settings = None
        self._prepared = prepared.PreparedStatements()
        super().init_connection_state()
        self._configure_session()
        self._require_one_server()

    def _require_one_server(self) -> None:
        """Refuses a connection whose reads go to a standby, which lacks the session's settings and latest commits."""
        # Each question returns a row if its answer is yes. A standby that is promoted between the first two questions
        # would answer yes to both, although there is no proxy. The third question rules that out.
        questions = (session.READS_FROM_STANDBY, session.WRITES_TO_PRIMARY, session.READS_FROM_STANDBY)
        if all(self._send(question) for question in questions):
            self.close()
            raise OperationalError(
                "a proxy sends reads to a standby, but Orbit must read from the primary."
                " In Pgpool-II, set load_balance_mode=off"
            )

    @property
    def _search_path(self) -> str:
        """Only a connection to a project's outbox has another than Orbit's schema."""
        return str(self.settings_dict.get("SEARCH_PATH", session.SCHEMA))

    def _configure_session(self) -> None:
        info = self.connection.info
        usual = session.Settings(self._search_path)
        statement = session.session_settings(usual, announced_pid=info.backend_pid, server_version=info.server_version)
        is_direct = self._send(statement)  # It returns a row only on a direct connection.
        if is_direct:
            self._session_settings = usual

    @contextmanager
    def without_session_settings(self) -> Iterator[None]:
        """Lifts the session's time limits for a statement that can have no preamble, such as VACUUM."""
        if self._session_settings is not None:
            self._session_settings = None
            self._send("RESET ALL")
            self.assume_role_for_session()  # Only a table's owner may index it.
        yield
        self._configure_session()

    def assume_role_for_session(self) -> None:
        if role := self.settings_dict["OPTIONS"].get("assume_role"):
            self._send(f"SET ROLE {self.ops.quote_name(role)}")

    def _configure_timezone(self, connection: drivers.Connection) -> bool:
        """Does nothing, because `preamble` sets the time zone."""
        return False

    def _configure_role(self, connection: drivers.Connection) -> bool:
        """Does nothing, because `preamble` sets the role."""
        return False

    def _set_autocommit(self, autocommit: bool) -> None:
        """Does nothing, because `preamble` begins transactions."""

    @contextmanager
    def writing(self, seconds: float) -> Iterator[None]:
        """Limits how long the block's statements wait for a row lock."""
        self._lock_wait = time_limits.lock_seconds(seconds, default=ROW_LOCK_SECONDS)
        try:
            yield
        finally:
            self._lock_wait = ROW_LOCK_SECONDS

    def transaction_end_sql(self) -> str:
        """Returns SQL with which another connection waits until the current transaction has ended and is replicated.

        The first statement waits for the advisory lock that `preamble` took. The commit may then be visible although no
        standby has it. So the second locks an arbitrary row, which writes to the write-ahead log. That makes the
        waiting connection's own COMMIT wait for the standby, which gets the log in order and so has both commits.
        """
        return f"SELECT {self._transaction_lock}; SELECT FROM django_migrations LIMIT 1 FOR KEY SHARE"

    @contextmanager
    def long_statements(self) -> Iterator[None]:
        """Raises the read timeout for the block. `preamble` notices that, and lifts the server's time limits too."""
        default = self.settings_dict["OPTIONS"]
        self.settings_dict["OPTIONS"] = {**default, "read_timeout": time_limits.STATEMENT_SECONDS_MAX}
        try:
            yield
        finally:
            self.settings_dict["OPTIONS"] = default

    def preamble(self, *, is_standalone_read: bool) -> list[str]:
        """Returns the statements to send before the next one. Inside an open transaction there are none."""
        if drivers.transaction_status(self.connection) != drivers.IDLE:
            return []
        options = self.settings_dict["OPTIONS"]
        is_long = options["read_timeout"] > time_limits.RESPONSE_TIMEOUT_SECONDS
        needed = session.Settings(self._search_path, options.get("assume_role"), self._lock_wait, is_long)
        if is_standalone_read and needed == self._session_settings:
            return []
        settings = session.local_settings(needed, self._session_settings, self.connection.info.server_version)
        if self.autocommit:
            return [session.STANDALONE, settings]  # STANDALONE sets the isolation level without BEGIN.
        # Nothing competes for this random lock. It lets `transaction_end_sql` wait for the transaction's end.
        self._transaction_lock = f"pg_advisory_xact_lock({secrets.randbits(63)})"
        return [session.BEGIN, f"{settings}, {self._transaction_lock}"]

    def with_prepared(self, query: str, args: Parameters) -> tuple[str, Parameters]:
        """Replaces the statements that this session has prepared, or prepares now, with their EXECUTE."""
        if self._session_settings is None or not isinstance(query, Packet | Preparable):
            return query, args
        statements = query.statements if isinstance(query, Packet) else [(query, list(args or ()))]
        packet = Packet([self._prepared.shorten(sql, values, self._send_with_settings) for sql, values in statements])
        return packet, packet.params

    def _send_with_settings(self, statement: str) -> None:
        self._send("; ".join([*self.preamble(is_standalone_read=False), statement]))

    @contextmanager
    def round_trip(self, *, commits: bool = False, executes: bool = False) -> Iterator[None]:
        """Limits a request's time, and translates its errors. With `commits`, any warning counts as an error.

        `executes` means that the request may run prepared statements.
        """
        connection = self.connection
        collector = drivers.collected_warnings(connection) if commits else nullcontext(list[str]())
        try:
            with limit_wait(connection, self.settings_dict["OPTIONS"]["read_timeout"]), collector as warnings:
                yield
        except drivers.driver.Error as error:
            state = errors.sqlstate(error)
            if connection.closed or errors.ends_connection(state):
                self.is_lost = True
            elif executes and state in prepared.STALE_STATES:
                self.is_lost = True
                raise InterfaceError(f"a prepared statement is out of date: {error}") from None
            elif state not in errors.ROLLED_BACK_STATES:
                raise
            raise OperationalError(*error.args) from error
        # The server warns if a commit's wait for a standby was canceled. That warning cannot be told from others: it
        # has no SQLSTATE of its own, and its text is translated. So any warning makes the commit doubtful.
        if warnings:
            raise OperationalError(f"the commit may not be replicated: {warnings[0].strip()}")

    def create_cursor(self, name: str | None = None) -> CursorWrapper:
        return CursorWrapper(super().create_cursor(), self)

    def _commit(self) -> None:
        if self.connection is not None and drivers.transaction_status(self.connection) == drivers.FAILED:
            # The server would roll back and report success.
            raise TransactionManagementError("a statement failed, so the transaction is rolled back")
        self._end_transaction("COMMIT")

    def _rollback(self) -> None:
        self._end_transaction("ROLLBACK")

    def _end_transaction(self, statement: str) -> None:
        if self.connection is not None and drivers.transaction_status(self.connection) != drivers.IDLE:
            self._send(statement)

    def _send(self, statement: str) -> int:
        """Runs a statement without a preamble, and returns its row count."""
        with self.wrap_database_errors, self.round_trip(commits=statement == "COMMIT"):
            with self.connection.cursor() as cursor:
                cursor.execute(statement)
                return int(cursor.rowcount)

    def is_usable(self) -> bool:
        if self.connection is None:
            return False
        try:
            self._send("SELECT 1")
        except Error:
            return False
        return True


def _searchable(query: str, args: Parameters) -> Parameters:
    """Replaces NUL, which the drivers refuse to send, so that a search for it finds nothing instead of failing."""
    values = args if isinstance(args, Sequence) else ()
    if any(isinstance(value, str) and "\0" in value for value in values) and _PLAIN_READ.match(query):
        return [value.replace("\0", _NUL_IN_SEARCHES) if isinstance(value, str) else value for value in values]
    return args


class CursorWrapper:
    def __init__(self, cursor: Cursor, connection: DatabaseWrapper) -> None:
        self.cursor = cursor
        self._connection = connection

    def execute(self, query: str, args: Parameters = None) -> None:
        """Retries a plain read outside a transaction if its connection was lost."""
        try:
            return self._execute(query, args)
        except OperationalError:
            may_retry = self._connection.is_lost and self._connection.autocommit and _PLAIN_READ.match(query)
            if not may_retry:
                raise
        self._connection.ensure_connection()
        self.cursor = self._connection.create_cursor().cursor
        return self._execute(query, args)

    def _execute(self, query: str, args: Parameters) -> None:
        is_standalone = self._connection.autocommit
        if is_standalone and _NEEDS_NO_TRANSACTION.match(query):
            with self._connection.without_session_settings(), self._connection.round_trip():
                self.cursor.execute(query, args)
            return
        sent, args = self._connection.with_prepared(query, args)
        sent, args = with_plain_values(sent, args)
        args = _searchable(query, args)
        preamble = self._connection.preamble(is_standalone_read=is_standalone and bool(_PLAIN_READ.match(query)))
        commits = is_standalone and _WRITE.match(query) is not None
        with self._connection.round_trip(commits=commits, executes=isinstance(query, Packet | Preparable)):
            self.cursor.execute("; ".join([*preamble, sent]), args)
        for _ in preamble:  # Skip the preamble's results.
            self.nextset()

    def executemany(self, query: str, rows: Iterable[Parameters]) -> None:
        for args in rows:
            self._execute(query, args)

    def nextset(self) -> bool | None:
        """Moves to the packet's next result. psycopg2 keeps only the last one, so there is nothing to skip."""
        return None if IS_PSYCOPG2 else self.cursor.nextset()

    def fetchall(self) -> list[tuple[Any, ...]]:
        """Returns the remaining rows. As on the other engines, a statement without a result has none."""
        has_result = self.cursor.description is not None if IS_PSYCOPG2 else self.cursor.rownumber is not None
        return self.cursor.fetchall() if has_result else []

    def __iter__(self) -> Iterator[tuple[Any, ...]]:
        return iter(self.cursor)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.cursor, name)


@contextmanager
def limit_wait(connection: Connection, seconds: float) -> Iterator[None]:
    """Has the watchdog shut down the connection's socket if the block takes longer than `seconds`."""
    request = Request(lambda: _descriptor_of(connection), seconds)
    _watchdog.watch(request)
    try:
        yield
    finally:
        _watchdog.forget(request)


def _descriptor_of(connection: Connection) -> int | None:
    try:
        return int(connection.fileno())
    except driver.Error:
        logger.debug("an overdue connection had already ended", exc_info=True)
        return None


def _warn(count: int) -> None:
    logger.warning("the database did not respond in time", extra={"connections": count})


_watchdog: Final = Watchdog("orbit-database-watchdog", seconds=2.0, report=_warn)


class PostgreSQLChannel(Channel):
    """Sends and receives the notifications between nodes.

    A listener's `application_name` shows its incarnation to other nodes, and names the channel of its echo.
    """

    def __init__(self, connection: DatabaseWrapper) -> None:
        self._connection = connection

    def notify(self, payload: str) -> None:
        connection = self._connection
        if notifications.is_idle(connection.connection):
            with connection.wrap_database_errors, connection.round_trip():
                notifications.notify(connection.connection, CHANNEL, payload)

    @contextmanager
    def listening(self, incarnation: str) -> Iterator[notifications.Subscription | None]:
        connection = self._connection
        with connection.borrowed(), connection.wrap_database_errors:
            try:
                with connection.round_trip():
                    subscription = notifications.subscribe(connection.connection, CHANNEL)
                if subscription is not None:
                    # `_count` sends no preamble, so the role must be set for the session.
                    connection.assume_role_for_session()
                    name = SESSION_NAME + incarnation
                    self._count(f"LISTEN \"{name}\"; SELECT set_config('application_name', %s, false)", name)
                yield subscription
            finally:
                connection.close()  # Otherwise the pool would lend a session that listens.

    def echo_if_all_listen(self, payload: str, *, silence_seconds: int) -> int:
        """Sends the echo if every running node listens, and returns the number of listeners, or else 0."""
        # The query notifies once per listener, so that its row count is their number. Only one echo arrives, because
        # PostgreSQL merges a transaction's equal notifications.
        sql = (
            "WITH listeners AS (SELECT application_name FROM pg_stat_activity"
            " WHERE datname = current_database() AND starts_with(application_name, %s))"
            " SELECT pg_notify(current_setting('application_name'), %s) FROM listeners"
            " WHERE NOT EXISTS (SELECT FROM orbit_node"
            f" WHERE state <> 'STOPPED' AND heartbeat_at >= {self._connection.dialect.now_us_sql} - %s"
            " AND concat(%s, incarnation) NOT IN (SELECT application_name FROM listeners))"
        )
        return self._count(sql, SESSION_NAME, payload, silence_seconds * US_PER_SECOND, SESSION_NAME)

    def _count(self, sql: str, *params: object) -> int:
        """Counts the rows of `sql`. Django's cursor would replace a lost session with one that does not listen."""
        connection = self._connection
        with connection.wrap_database_errors, connection.round_trip(), connection.connection.cursor() as cursor:
            cursor.execute(sql, params)
            return int(cursor.rowcount)
