"""Indexes tags by their task's final state and handler, without blocking the table."""

from django.apps.registry import Apps
from django.db import migrations, models
from django.db.backends.base.schema import BaseDatabaseSchemaEditor

from tasks_app.migrations._online_indexes import AddIndexOnline

OF_TAG = ["namespace_id", "tag", "task_id"]


def vacuum_sooner(apps: Apps, schema_editor: BaseDatabaseSchemaEditor) -> None:
    """A search steps over the dead rows of tasks that have ended. By default, vacuum waits for a fifth of the table."""
    if schema_editor.connection.vendor == "postgresql":
        options = "autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 10000"
        schema_editor.execute(f"ALTER TABLE orbit_task_tag SET ({options})")


class Migration(migrations.Migration):
    atomic = False

    dependencies = [("tasks_app", "0051_tag_columns")]

    operations = [
        AddIndexOnline("tasktag", models.Index(fields=["final_state", *OF_TAG], name="tag_by_state")),
        # The SDK takes this one for the sign that both exist.
        AddIndexOnline("tasktag", models.Index(fields=["handler_ref", "final_state", *OF_TAG], name="tag_by_handler")),
        migrations.RunPython(vacuum_sooner, migrations.RunPython.noop),
    ]
