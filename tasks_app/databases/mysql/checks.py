"""Checks the version, settings and character set of a MariaDB or MySQL server."""

import logging

from django.conf import settings
from django.db.backends.base.base import BaseDatabaseWrapper

from tasks_app.databases.assertions import dotted, first_row, parse_version

logger = logging.getLogger(__name__)

MARIADB_VERSION_MIN = (10, 6)
MYSQL_VERSION_MIN = (8, 0, 17)  # the first with utf8mb4_0900_bin; CHECK is enforced from 8.0.16
PACKET_BYTES_ADVISED = 16 * 1024 * 1024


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
    """Reports a database or columns whose character set is not utf8mb4, and so refuses some text."""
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
