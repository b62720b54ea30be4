"""Keeps query plans good while tables outgrow their statistics (docs/internals/decisions/statistics.md)."""

from typing import Final

from django.db.backends.base.base import BaseDatabaseWrapper

# PostgreSQL has no index hints. These settings make it read rows through an index, in order, whenever that is possible,
# even if its statistics say that the table is almost empty.
PLANNER_SETTINGS: Final = {"enable_seqscan": "off", "enable_bitmapscan": "off", "enable_sort": "off"}

SMALL_TABLE_PAGES: Final = 8  # tables are first analyzed at twice this size

_DOUBLED_TABLES: Final = """
    SELECT relname FROM pg_class
    WHERE relnamespace = current_schema()::regnamespace AND relkind = 'r' AND pg_has_role(relowner, 'USAGE')
        AND pg_relation_size(oid) / current_setting('block_size')::int >= 2 * greatest(relpages, %s)
    ORDER BY relpages
"""


def analyze_doubled(connection: BaseDatabaseWrapper) -> None:
    """Analyzes each table that is twice as large as the catalog says, unless another session is already at it."""
    with connection.cursor() as cursor:
        cursor.execute(_DOUBLED_TABLES, [SMALL_TABLE_PAGES])
        for (table,) in cursor.fetchall():
            cursor.execute(f"ANALYZE (SKIP_LOCKED) {connection.ops.quote_name(table)}")
