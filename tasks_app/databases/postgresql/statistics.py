"""Keeps query plans good while tables outgrow their statistics (docs/internals/decisions/indexes.md)."""

from typing import Final

from django.db.backends.base.base import BaseDatabaseWrapper

# Orbit's queries are written for index lookups and nested loops, whatever the statistics say about a table's size.
# Sorting stays on: to avoid sorting a few rows, the planner would read a whole table in the order of its primary key.
PLANNER_SETTINGS: Final = {f"enable_{method}": "off" for method in ("seqscan", "bitmapscan", "hashjoin", "mergejoin")}

SMALL_TABLE_PAGES: Final = 8

# Selects the tables that this role owns and that have doubled. `relpages` is the size at the last ANALYZE or VACUUM.
_DOUBLED_TABLES: Final = """
    SELECT relname FROM pg_class
    WHERE relnamespace = current_schema()::regnamespace AND relkind = 'r' AND pg_has_role(relowner, 'USAGE')
        AND pg_relation_size(oid) / current_setting('block_size')::int >= 2 * greatest(relpages, %s)
    ORDER BY relpages
"""


def analyze_doubled(connection: BaseDatabaseWrapper) -> None:
    with connection.cursor() as cursor:
        cursor.execute(_DOUBLED_TABLES, [SMALL_TABLE_PAGES])
        for (table,) in cursor.fetchall():
            cursor.execute(f"ANALYZE (SKIP_LOCKED) {connection.ops.quote_name(table)}")
