"""Makes PostgreSQL's vacuum clean the indexes of the tables that are vacuumed after a fixed number of dead rows.

By default, it skips them while under 2% of a table's pages have dead rows, which is usual in a large table. Reads from
the start of a range would then still step over the dead entries.
"""

from django.apps.registry import Apps
from django.db import migrations
from django.db.backends.base.schema import BaseDatabaseSchemaEditor

TABLES = ("orbit_task", "orbit_task_tag", "orbit_event", "orbit_key_backlog")


def always_clean_indexes(apps: Apps, schema_editor: BaseDatabaseSchemaEditor) -> None:
    if schema_editor.connection.vendor == "postgresql":
        for table in TABLES:
            schema_editor.execute(f"ALTER TABLE {table} SET (vacuum_index_cleanup = on)")  # It blocks no query.


class Migration(migrations.Migration):
    dependencies = [("tasks_app", "0072_settlement_watches")]

    operations = [migrations.RunPython(always_clean_indexes, migrations.RunPython.noop)]
