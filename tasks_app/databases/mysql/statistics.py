"""Refreshes the index statistics of MariaDB and MySQL.

InnoDB samples a growing table again by itself, but the planner keeps the figures from when the table was last opened.
On a new installation those describe an empty table, and some queries would scan every row.
"""

from collections.abc import Collection
from typing import Any, Final

from django.db import DatabaseError

SMALL_TABLE_ROWS: Final = 500  # MySQL's tables are first analyzed at twice this size
_MYSQL_ANALYZES_WITHOUT_BLOCKING: Final = (8, 0, 24)


def refresh(server: Any, tables: Collection[str], rows_when_analyzed: dict[tuple[str, str], int]) -> None:
    """Before MySQL 8.0.24, ANALYZE can block queries, so it is not run."""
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
