"""Checks and maintains a MariaDB or MySQL database.

InnoDB samples a growing table again by itself, but the planner keeps the figures from when the table was last opened.
On a new installation those describe an empty table, and without `refresh_statistics` some queries would scan every row.
"""

import logging
from collections.abc import Callable, Collection, Iterator
from contextlib import closing, contextmanager
from typing import Any, Final

from django.conf import settings
from django.db import DatabaseError, OperationalError, ProgrammingError
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.migrations.recorder import MigrationRecorder

from tasks_app.databases.backend import Size, Upkeep
from tasks_app.databases.dialect import Rows
from tasks_app.databases.migrating import HOLD_SECONDS_MAX, TABLE, lock_tries
from tasks_app.databases.mysql.errors import NO_SUCH_TABLE
from tasks_app.databases.upkeep import dotted, first_row, parse_version

BUSY_CODES: Final = (1205, 1213)  # the wait timed out; or several waiters were released at once, and another won

logger = logging.getLogger(__name__)

MARIADB_VERSION_MIN = (10, 6)
MYSQL_VERSION_MIN = (8, 0, 17)  # the first with utf8mb4_0900_bin; CHECK is enforced from 8.0.16
PACKET_BYTES_ADVISED = 16 * 1024 * 1024

SMALL_TABLE_ROWS: Final = 500  # MySQL's tables are first analyzed at twice this size
_MYSQL_ANALYZES_WITHOUT_BLOCKING: Final = (8, 0, 24)

# The older row formats limit an indexed column to 767 bytes.
TABLE_OPTIONS = "ENGINE=InnoDB ROW_FORMAT=DYNAMIC"


class MySQLUpkeep(Upkeep):
    def faults(self, *, before_migration: bool) -> list[str]:
        faults = setting_faults(self.connection)
        if not before_migration and (tables := tables_without_innodb(self.connection)):
            faults.append(
                f"these tables do not use InnoDB and have no transactions: {', '.join(tables)}."
                " Run manage.py migrate to convert them"
            )
        return faults

    def summary(self) -> str:
        (version,) = first_row(self.connection, "SELECT VERSION()")
        return f"{version}, READ COMMITTED, UTC, strict, durable"

    def probe(self, run: Callable[[str], Rows]) -> None:
        self._close_outdated_session(run)
        try:
            # This UPDATE matches no row, but the server refuses it whenever it would refuse a new task. START
            # TRANSACTION READ WRITE would be no such test: it overrides a read-only session, and never reaches the
            # storage engine.
            run("UPDATE orbit_application SET running = running WHERE application_id = ''")
        except ProgrammingError as error:
            if error.args[0] != NO_SUCH_TABLE:
                raise

    def _close_outdated_session(self, run: Callable[[str], Rows]) -> None:
        """Closes the connection if the server is set to read-only.

        That setting affects only new sessions, so the probe's write would still succeed in this one. It now runs in a
        new session, and fails.
        """
        # MariaDB calls it tx_read_only before 11.1.
        sql = "SHOW GLOBAL VARIABLES WHERE Variable_name IN ('transaction_read_only', 'tx_read_only')"
        variables = run(sql)
        if any(value == "ON" for _, value in variables):
            self.connection.close()

    @contextmanager
    def migration_lock(self, waiting: Callable[[], None]) -> Iterator[None]:
        """Locks a row on a connection of its own, because `GET_LOCK` does not exist on Galera clusters."""
        with closing(self.connection.copy()) as holder:
            with holder.cursor() as cursor:
                cursor.execute(f"CREATE TABLE IF NOT EXISTS {TABLE} (id INT PRIMARY KEY) ENGINE=InnoDB")
                # The holder idles in its transaction while the other connection migrates, so it must not time out. Only
                # MariaDB executes the text in `/*M! … */`.
                cursor.execute(f"SET wait_timeout = {HOLD_SECONDS_MAX} /*M! , idle_transaction_timeout = 0 */")
                # A try fails after a second, so that `waiting` is called soon and its caller can decide not to wait.
                cursor.execute("SET innodb_lock_wait_timeout = 1")
                for _ in lock_tries(waiting):
                    cursor.execute("START TRANSACTION")
                    try:
                        # This waits for another process's insert as a lock would, so the row need never be committed.
                        cursor.execute(f"INSERT IGNORE INTO {TABLE} (id) VALUES (1)")
                        cursor.execute(f"SELECT id FROM {TABLE} WHERE id = 1 FOR UPDATE")
                        break
                    except OperationalError as error:
                        cursor.execute("ROLLBACK")
                        if error.args[0] not in BUSY_CODES:
                            raise
            yield

    def refresh_statistics(self, tables: Collection[str], rows_when_analyzed: dict[tuple[str, str], int]) -> None:
        refresh_statistics(self.connection, tables, rows_when_analyzed)

    def old_snapshots(self, before_us: int) -> dict[str, int]:
        """Reports none, because InnoDB shows transactions only to users with the PROCESS privilege."""
        return {}

    def size(self) -> Size:
        """Returns InnoDB's estimate, which MySQL caches for up to a day."""
        sql = "SELECT SUM(data_length + index_length) FROM information_schema.tables WHERE table_schema = DATABASE()"
        return Size(int(first_row(self.connection, sql)[0]))


def setting_faults(connection: BaseDatabaseWrapper) -> list[str]:
    # MariaDB renamed tx_isolation in 11.1 and keeps both for now; MySQL 8 has only the new name.
    sql = "SHOW SESSION VARIABLES WHERE Variable_name IN ('transaction_isolation', 'tx_isolation')"
    _, isolation = first_row(connection, sql)
    sql = "SELECT VERSION(), @@session.time_zone, @@session.sql_mode, @@global.innodb_flush_log_at_trx_commit"
    version_text, time_zone, sql_mode, flush = first_row(connection, sql)
    faults: list[str] = []
    is_mariadb = "mariadb" in version_text.lower()
    minimum = MARIADB_VERSION_MIN if is_mariadb else MYSQL_VERSION_MIN
    if parse_version(version_text) < minimum:
        name = "MariaDB" if is_mariadb else "MySQL"
        faults.append(
            f"{name} {dotted(minimum)} or newer is required, found {version_text}: older versions lack SKIP "
            "LOCKED or do not enforce CHECK constraints"
        )
    if isolation.upper() != "READ-COMMITTED":
        faults.append(f"the session's isolation must be READ-COMMITTED, but is {isolation}")
    if time_zone != "+00:00":
        faults.append(f"the session's time_zone must be +00:00, but is {time_zone}")
    if "STRICT_TRANS_TABLES" not in sql_mode and "STRICT_ALL_TABLES" not in sql_mode:
        faults.append(f"sql_mode must be strict, but is {sql_mode or 'empty'}")
    if int(flush) != 1 and not settings.ORBIT.accept_relaxed_durability:
        faults.append(
            f"innodb_flush_log_at_trx_commit is {flush}: the server may lose commits that it has confirmed. "
            "Set it to 1, or set ORBIT_ACCEPT_RELAXED_DURABILITY=1 to accept losing the last second of "
            "commits"
        )
    return faults + _fixed_setting_faults(connection) + _character_set_faults(connection)


def _fixed_setting_faults(connection: BaseDatabaseWrapper) -> list[str]:
    """Checks the settings that only an administrator can change. Not every server has all of them."""
    with connection.cursor() as cursor:
        cursor.execute("SHOW SESSION VARIABLES")
        variables = dict(cursor.fetchall())
    faults = []
    is_logged = variables.get("log_bin") == "ON" and variables.get("sql_log_bin") == "ON"
    if is_logged and variables.get("binlog_format") == "STATEMENT":
        faults.append(
            "binlog_format is STATEMENT, so InnoDB refuses every write at the isolation level READ COMMITTED."
            " Set it to ROW or MIXED"
        )
    enforced_engine = variables.get("enforce_storage_engine")
    if enforced_engine and enforced_engine != "InnoDB":
        faults.append(
            f"enforce_storage_engine is {enforced_engine}, but Orbit needs InnoDB. Unset it or set it to InnoDB"
        )
    packet_bytes = int(variables["max_allowed_packet"])
    if packet_bytes < PACKET_BYTES_ADVISED:
        # Only a warning: an installation with small payloads still works.
        logger.warning(
            "max_allowed_packet is %d bytes, so large payloads and results may fail. Set it to 16M or more",
            packet_bytes,
        )
    return faults


def _character_set_faults(connection: BaseDatabaseWrapper) -> list[str]:
    faults: list[str] = []
    quoted = connection.ops.quote_name
    (database, character_set) = first_row(connection, "SELECT DATABASE(), @@character_set_database")
    if character_set != "utf8mb4":
        faults.append(
            f"the database's character set is {character_set}, which cannot store all Unicode text. Run: "
            f"ALTER DATABASE {quoted(database)} CHARACTER SET utf8mb4"
        )
    changes: dict[str, list[str]] = {}
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT table_name, column_name, column_type, is_nullable, column_comment FROM information_schema.columns"
            " WHERE table_schema = DATABASE() AND character_set_name NOT IN ('utf8mb4', 'ascii')"
        )
        for table, column, kind, is_nullable, comment in cursor.fetchall():
            null = "NULL" if is_nullable == "YES" else "NOT NULL"
            escaped = comment.replace("'", "''")
            changes.setdefault(table, []).append(
                f"MODIFY {quoted(column)} {kind} CHARACTER SET utf8mb4 {null} COMMENT '{escaped}'"
            )
    if changes:
        statements = "; ".join(f"ALTER TABLE {quoted(table)} {', '.join(parts)}" for table, parts in changes.items())
        faults.append(f"some columns use a character set other than utf8mb4. Run: {statements}")
    return faults


def refresh_statistics(server: Any, tables: Collection[str], rows_when_analyzed: dict[tuple[str, str], int]) -> None:
    """Updates the planner's figures.

    MySQL analyzes the tables that have doubled in size, except before 8.0.24, where ANALYZE can block queries. On
    MariaDB, ANALYZE can read whole tables, so InnoDB's own sample is used instead.
    """
    with server.cursor() as cursor:
        if server.mysql_is_mariadb:
            for table in tables:
                cursor.execute(f"SHOW INDEX FROM {table}")  # also passes InnoDB's latest sample to the planner
        elif server.mysql_version >= _MYSQL_ANALYZES_WITHOUT_BLOCKING:
            _analyze_doubled(cursor, tables, rows_when_analyzed)


def _analyze_doubled(cursor: Any, tables: Collection[str], rows_when_analyzed: dict[tuple[str, str], int]) -> None:
    cursor.execute("SELECT @@server_uuid")
    (server_id,) = cursor.fetchone()
    for table in tables:
        rows = _estimated_rows(cursor, table)
        if rows >= 2 * rows_when_analyzed.get((server_id, table), SMALL_TABLE_ROWS):
            _analyze(cursor, table)
            rows_when_analyzed[server_id, table] = rows


def _estimated_rows(cursor: Any, table: str) -> int:
    """Returns InnoDB's current estimate from EXPLAIN, because MySQL caches information_schema's counts for a day."""
    cursor.execute(f"EXPLAIN FORMAT=TRADITIONAL SELECT 1 FROM {table}")  # noqa: S608
    plan = dict(zip([column[0] for column in cursor.description], cursor.fetchone(), strict=True))
    return int(plan["rows"] or 0)


def _analyze(cursor: Any, table: str) -> None:
    cursor.execute(f"ANALYZE NO_WRITE_TO_BINLOG TABLE {table}")
    if errors := [text for _, _, kind, text in cursor.fetchall() if kind.lower() == "error"]:
        raise DatabaseError(f"ANALYZE TABLE {table} failed: {errors[0]}")


def tables_without_innodb(connection: BaseDatabaseWrapper) -> list[str]:
    if connection.vendor != "mysql":
        return []
    own = {*connection.introspection.django_table_names(), MigrationRecorder.Migration._meta.db_table}
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT table_name FROM information_schema.tables WHERE table_schema = DATABASE() AND engine <> 'InnoDB'"
        )
        return sorted(table for (table,) in cursor.fetchall() if table in own)


def convert_to_innodb(connection: BaseDatabaseWrapper, table: str) -> None:
    """Copies the table with all its rows; writes to it wait meanwhile."""
    with connection.cursor() as cursor:
        cursor.execute(f"ALTER TABLE {connection.ops.quote_name(table)} {TABLE_OPTIONS}")
