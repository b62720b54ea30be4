"""Changes tables and indexes while they are in use, and tells the person who migrates what the change waits for.

On MariaDB and MySQL, while a change waits for its exclusive lock, all queries of the table wait too. An online change
needs the lock at its start and at its end, and its work is discarded if it does not get it at the end.

On PostgreSQL, indexes are changed by migrations with `atomic = False`. Every change can be repeated after an
interruption, and queries have the old or the new index at all times.
"""

import re
import threading
import time
from collections.abc import Callable
from contextlib import closing
from typing import Any, Final, Protocol

# How often the watcher looks for blockers. It must see one before the migration stops waiting for its lock.
POLL_SECONDS = 1.0
REPEAT_SECONDS = 30.0  # between two reports of the same line
RETRY_PAUSE_SECONDS = 3  # lets the queries run that waited behind a schema change
_SCHEMA_CHANGE = re.compile(r"(ALTER|COMMENT|CREATE|DROP)\s")

# Behind a pooler, the migration's process ID is unknown. So this lists the blockers of each session that waits for a
# stronger lock than reads and writes take. A blocker's query is left out, because it can contain the project's data.
_POSTGRESQL_BLOCKERS = """
    SELECT DISTINCT other.pid, other.usename, other.application_name, date_trunc('second', other.xact_start)::text,
        CASE WHEN other.pid IN (SELECT pid FROM pg_stat_progress_vacuum) THEN wanted.relation::regclass::text END
    FROM pg_locks wanted
    JOIN pg_stat_activity own ON own.pid = wanted.pid AND own.datname = current_database()
    JOIN pg_stat_activity other ON other.pid = ANY (pg_blocking_pids(wanted.pid))
    WHERE NOT wanted.granted AND wanted.locktype IN ('relation', 'virtualxid')
    AND wanted.mode NOT IN ('AccessShareLock', 'RowShareLock', 'RowExclusiveLock')
"""

LOCK_SECONDS: Final = 1  # how long a change waits for the lock at its start
# Orbit's own transactions end sooner than this, and the queries that wait behind the change do not time out yet.
FINAL_LOCK_SECONDS: Final = 8

# Error numbers of MariaDB and MySQL.
LOCK_WAIT_TIMEOUT: Final = 1205
TABLE_EXISTS: Final = 1050
_CANNOT_CREATE_TABLE: Final = 1005
_MISSING_PRIVILEGE: Final = 1227
_CANNOT_CONVERT_STRING: Final = 3854

_CHANGED_TABLE: Final = re.compile(r"(?:(?:ALTER|DROP) TABLE|(?:CREATE|CREATE UNIQUE|DROP) INDEX \S+ ON) `?(\w+)")
# The start of a statement, and the errors which mean that its change was already made.
_REPETITIONS: Final = {
    r"CREATE TABLE ": {TABLE_EXISTS},
    r"DROP TABLE ": {1051},
    r"CREATE (UNIQUE )?INDEX ": {1061},
    r"DROP INDEX ": {1091},
    r"ALTER TABLE \S+ ADD COLUMN ": {1060},
    r"ALTER TABLE \S+ ADD CONSTRAINT ": {1061, 1826, 3822},
    r"ALTER TABLE \S+ DROP [^,]+$": {1091, 3821, 3940},
    r"ALTER TABLE \S+ MODIFY ": {1054},  # A later statement of the migration has dropped the column.
}
# The database shows a transaction's start in the system's time zone, which may not be that of the session.
_OPEN_TRANSACTIONS: Final = """
    SELECT p.id, p.user, p.host, p.db, t.trx_started
    FROM information_schema.innodb_trx t JOIN information_schema.processlist p ON p.id = t.trx_mysql_thread_id
    WHERE p.id <> CONNECTION_ID()
    AND t.trx_started <= CONVERT_TZ(UTC_TIMESTAMP(), '+00:00', 'SYSTEM') - INTERVAL %s SECOND
    ORDER BY t.trx_started
"""

SMALL_TABLE_BYTES = 16 * 1024 * 1024  # Up to this size, a plain build is tried first, although it blocks writes.
LOCK_TIMEOUT_MS = 1_500  # longer than the second after which autovacuum gives up its lock


class WaitReporter:
    """A Django execute wrapper that reports what blocks a schema change.

    PostgreSQL shows a blocker only during the wait, so a thread watches. Elsewhere, `migrate` calls `pause` to
    report it before a retry.
    """

    def __init__(self, report: Callable[[str], object]) -> None:
        self._report = report
        self._quiet_until: dict[str, float] = {}
        self._unchanged_table: str | None = None  # the table whose change is running, or has just failed

    def __call__(self, execute: Callable[..., Any], sql: Any, params: Any, many: bool, context: dict[str, Any]) -> Any:
        connection = context["connection"]

        def run() -> Any:
            return execute(sql, params, many, context)

        if not isinstance(sql, str):
            return run()
        if connection.vendor == "postgresql" and _SCHEMA_CHANGE.match(sql):
            return self._run_watched(connection, run)
        if connection.vendor == "mysql" and (table := changed_table(sql)):
            self._unchanged_table = table
            with connection.wrap_database_errors:
                # The driver's own cursor keeps `change_table` from passing through this wrapper again.
                result = change_table(context["cursor"].cursor, sql, run)
            self._unchanged_table = None
            return result
        return run()

    def pause(self, connection: Any) -> None:
        """Wait before the retry of a change that did not get its lock, and report what blocked it."""
        time.sleep(RETRY_PAUSE_SECONDS)
        if self._unchanged_table is not None:
            # A transaction that began during the pause cannot have blocked the change.
            cause = describe_blockers(connection, self._unchanged_table, open_seconds=RETRY_PAUSE_SECONDS)
            self.say(f"Orbit's migration is waiting for {cause}")
            self._unchanged_table = None

    def _run_watched(self, connection: Any, run: Callable[[], Any]) -> Any:
        ended = threading.Event()
        watcher = threading.Thread(target=self._watch, args=(connection, ended), name="orbit-migration", daemon=True)
        watcher.start()
        try:
            return run()
        finally:
            ended.set()
            # If the pool is full, the watcher may be waiting for the migration's own connection.
            watcher.join(POLL_SECONDS)

    def _watch(self, connection: Any, ended: threading.Event) -> None:
        if ended.wait(POLL_SECONDS):
            return
        try:
            with closing(connection.copy()) as observer, observer.cursor() as cursor:
                while not ended.is_set():
                    cursor.execute(_POSTGRESQL_BLOCKERS)
                    for row in cursor.fetchall():
                        self.say(f"Orbit's migration is waiting for {_describe_blocker(*row)}")
                    ended.wait(POLL_SECONDS)
        # The migration does not depend on the watcher, and this package cannot import Django's error classes.
        except Exception as error:
            self.say(f"Orbit's migration is still running, and cannot check whether it is blocked: {error}")

    def say(self, line: str) -> None:
        if time.monotonic() >= self._quiet_until.get(line, 0.0):
            self._quiet_until[line] = time.monotonic() + REPEAT_SECONDS
            self._report(line)


def _describe_blocker(
    pid: int, user: str | None, application: str | None, started_at: str | None, vacuumed: str | None
) -> str:
    facts = {"user": user, "application": application, "open since": started_at}
    details = "".join(f", {name} {value}" for name, value in facts.items() if value)
    work = f"the VACUUM of {vacuumed} in" if vacuumed else "the transaction of"
    return f"{work} PostgreSQL process {pid}{details}"


def changed_table(statement: str) -> str | None:
    match = _CHANGED_TABLE.match(statement)
    return match[1] if match else None


def change_table(cursor: Any, statement: str, execute: Callable[[], Any]) -> Any:
    """Call `execute` with short lock waits. `cursor` must bypass execute wrappers.

    One setting limits the waits at both the start and the end of a change. So a change that does nothing first waits
    out the open transactions, with the short limit. The longer one then applies only to later transactions.
    """
    cursor.execute("SELECT @@lock_wait_timeout")
    (previous,) = cursor.fetchone()
    try:
        cursor.execute(f"SET lock_wait_timeout = {LOCK_SECONDS}")
        if not statement.startswith("DROP "):  # A drop builds nothing, so the shorter limit is enough.
            cursor.execute(f"ALTER TABLE `{changed_table(statement)}` ENABLE KEYS")  # the change that does nothing
            cursor.execute(f"SET lock_wait_timeout = {FINAL_LOCK_SECONDS}")
        return execute()
    finally:
        cursor.execute(f"SET lock_wait_timeout = {previous:d}")


def describe_blockers(connection: Any, table: str, *, open_seconds: int) -> str:
    # The database does not show which tables a transaction has used, so the list can include harmless ones.
    cause = f"a transaction that has used the table {table}"
    try:
        with connection.cursor() as cursor:
            cursor.execute(_OPEN_TRANSACTIONS, [open_seconds])
            transactions = [_describe_transaction(*row) for row in cursor.fetchall()]
    except Exception as error:
        # MySQL's lists fail while any session runs a statement with an emoji or bytes. The next report tries again.
        if error.args[:1] == (_CANNOT_CONVERT_STRING,):
            return f"{cause}. MySQL cannot list the open transactions at the moment"
        if error.args[:1] != (_MISSING_PRIVILEGE,):
            raise
        return f"{cause}. A user with the PROCESS privilege can find it in information_schema.innodb_trx"
    if not transactions:
        return f"{cause}, or a session that has locked it, as a dump does"
    return f"{cause}. These are open: {'; '.join(transactions)}"


def _describe_transaction(thread_id: int, user: str, host: str, database: str | None, started_at: object) -> str:
    facts = {"user": user, "host": host, "database": database, "open since": started_at}
    return f"connection {thread_id}" + "".join(f", {name} {value}" for name, value in facts.items() if value)


def is_repetition(statement: str, error: Exception) -> bool:
    """Whether the error means that an interrupted migration has already made the statement's change."""
    code = error.args[0] if error.args else None
    if code == _CANNOT_CREATE_TABLE:  # MariaDB has no error number of its own for a duplicate foreign key.
        return statement.startswith("ALTER TABLE ") and "errno: 121 " in str(error)
    return any(code in codes and re.match(start, statement) for start, codes in _REPETITIONS.items())


class Connection(Protocol):
    in_atomic_block: bool

    def cursor(self) -> Any: ...


class OnlineIndexes:
    """Creates, replaces and drops the indexes of a PostgreSQL table, without blocking its queries for long."""

    def __init__(self, connection: Connection, table: str) -> None:
        self._connection = connection
        self._table = table
        # The search path applies to this query. But the server's backend sets none for a CONCURRENTLY statement, which
        # cannot run in a transaction, so later statements must name the schema.
        ((self._schema, size),) = self._rows(
            "SELECT relnamespace::regnamespace::text, pg_relation_size(oid) FROM pg_class WHERE oid = %s::regclass",
            table,
        )
        self._is_small = size <= SMALL_TABLE_BYTES
        # An empty table needs no concurrent change, and a transaction does not allow one.
        self._index_keyword = "INDEX CONCURRENTLY" if size and not connection.in_atomic_block else "INDEX"

    def replace(self, name: str, definition: str) -> None:
        self.create(f"{name}_new", definition)
        self.drop(name)
        self._execute(f"ALTER INDEX {self._schema}.{name}_new RENAME TO {name}")  # This blocks no query.

    def create(self, name: str, definition: str, *, unique: bool = False) -> None:
        """`definition` is the SQL that follows the table's name."""
        if self._is_usable(name):
            return
        self.drop(name)  # An interrupted build leaves an invalid index.
        create = "CREATE UNIQUE" if unique else "CREATE"
        target = f"{name} ON {self._schema}.{self._table} {definition}"
        # A concurrent build waits for every older snapshot, so a small table gets a plain one if its lock is free.
        if self._is_small and not self._connection.in_atomic_block:
            self._execute_unless_locked(f"{create} INDEX {target}")
        if not self._is_usable(name):
            self._execute(f"{create} {self._index_keyword} {target}")

    def drop(self, name: str) -> None:
        self._execute(f"DROP {self._index_keyword} IF EXISTS {self._schema}.{name}")

    def _is_usable(self, name: str) -> bool:
        query = "SELECT 1 FROM pg_index WHERE indexrelid = to_regclass(%s) AND indisvalid"
        return bool(self._rows(query, f"{self._schema}.{name}"))

    def _execute_unless_locked(self, statement: str) -> None:
        """Give up after a short wait, because writes to the table queue up behind the statement."""
        self._execute(
            f"DO $$ BEGIN SET LOCAL lock_timeout = {LOCK_TIMEOUT_MS}; {statement};"
            " EXCEPTION WHEN lock_not_available OR deadlock_detected THEN NULL; END $$"
        )

    def _execute(self, statement: str) -> None:
        with self._connection.cursor() as cursor:
            cursor.execute(statement)

    def _rows(self, query: str, *values: str) -> list[Any]:
        with self._connection.cursor() as cursor:
            cursor.execute(query, values)
            return list(cursor.fetchall())
