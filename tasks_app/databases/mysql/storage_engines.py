"""Finds Orbit's tables that do not use InnoDB, and so have no transactions or row locks, and converts them."""

from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.migrations.recorder import MigrationRecorder

# The older row formats limit an indexed column to 767 bytes.
TABLE_OPTIONS = "ENGINE=InnoDB ROW_FORMAT=DYNAMIC"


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
