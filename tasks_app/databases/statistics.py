"""Makes the query planner use current index statistics (docs/internals/decisions/statistics.md).

InnoDB samples a growing table again by itself, but the planner keeps the figures from when it opened the table. On a
new installation those describe an empty table, and some queries would scan every row until the server is restarted.
"""

from typing import Any, Final

from django.db import DatabaseError, connection

from tasks_app.databases import dialect

SMALL_TABLE_ROWS: Final = 500  # MySQL's tables are first analyzed at twice this size
_MYSQL_ANALYZES_WITHOUT_BLOCKING: Final = (8, 0, 24)


class StatisticsRefresh:
    """Refreshes the statistics of Orbit's tables each time `step` is called."""

    def __init__(self) -> None:
        self._rows_when_analyzed: dict[str, int] = {}

    def step(self) -> None:
        if not dialect.is_mysql(connection):
            return
        server: Any = connection
        tables = sorted(name for name in connection.introspection.django_table_names() if name.startswith("orbit_"))
        with connection.cursor() as cursor:
            for table in tables:
                if server.mysql_is_mariadb:
                    cursor.execute(f"SHOW INDEX FROM {table}")  # also passes InnoDB's latest sample to the planner
                elif server.mysql_version >= _MYSQL_ANALYZES_WITHOUT_BLOCKING:
                    self._analyze_if_doubled(cursor, table)

    def _analyze_if_doubled(self, cursor: Any, table: str) -> None:
        # MySQL caches the row counts in information_schema for a day, but EXPLAIN shows InnoDB's current estimate.
        cursor.execute(f"EXPLAIN FORMAT=TRADITIONAL SELECT 1 FROM {table}")  # noqa: S608
        plan = dict(zip([column[0] for column in cursor.description], cursor.fetchone(), strict=True))
        rows = plan["rows"] or 0
        if rows >= 2 * self._rows_when_analyzed.get(table, SMALL_TABLE_ROWS):
            cursor.execute(f"ANALYZE NO_WRITE_TO_BINLOG TABLE {table}")
            if errors := [text for _, _, kind, text in cursor.fetchall() if kind.lower() == "error"]:
                raise DatabaseError(f"ANALYZE TABLE {table} failed: {errors[0]}")
            self._rows_when_analyzed[table] = rows
