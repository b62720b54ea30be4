"""Changes MariaDB and MySQL tables while they are in use.

While a change waits for its exclusive lock, all queries of the table wait too. An online change needs the lock at its
start and at its end, and its work is discarded if it does not get it at the end.
"""

import re
from collections.abc import Callable
from typing import Any, Final

LOCK_SECONDS: Final = 1  # how long a change waits for the lock at its start
# Orbit's own transactions end sooner than this, and the queries that wait behind the change do not time out yet.
FINAL_LOCK_SECONDS: Final = 8

# Error numbers of MariaDB and MySQL.
LOCK_WAIT_TIMEOUT: Final = 1205
TABLE_EXISTS: Final = 1050
_CANNOT_CREATE_TABLE: Final = 1005
_MISSING_PRIVILEGE: Final = 1227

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


def changed_table(statement: str) -> str | None:
    match = _CHANGED_TABLE.match(statement)
    return match[1] if match else None


def change_table(cursor: Any, statement: str, execute: Callable[[], Any]) -> Any:
    """Call `execute` with short lock waits. `cursor` must bypass execute wrappers.

    One setting limits both the first and the final wait. So a change that does nothing takes the lock first, with the
    short limit. The longer one then applies only to transactions that begin later.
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
