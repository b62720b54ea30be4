"""Sweeps give applications turns: the index of what is due begins with the application."""

from typing import Any

from django.db import migrations
from django.db.models import Index


def change(*columns: str) -> Any:
    """In one statement where the server can, so that no node of the version before misses the index meanwhile."""

    def run(apps: Any, schema_editor: Any) -> None:
        if schema_editor.connection.vendor == "mysql":
            names = ", ".join(columns)
            schema_editor.execute(f"ALTER TABLE orbit_task DROP INDEX task_to_wake, ADD INDEX task_to_wake ({names})")
        else:
            schema_editor.execute("DROP INDEX task_to_wake")
            schema_editor.add_index(apps.get_model("tasks_app", "Task"), Index(fields=columns, name="task_to_wake"))

    return run


class Migration(migrations.Migration):
    dependencies = [("tasks_app", "0003_bulk_operation")]

    operations = [
        migrations.SeparateDatabaseAndState(
            database_operations=[migrations.RunPython(change("application_id", "wake_at"), change("wake_at"))],
            state_operations=[
                migrations.RemoveIndex(model_name="task", name="task_to_wake"),
                migrations.AddIndex(
                    model_name="task", index=Index(fields=["application", "wake_at"], name="task_to_wake")
                ),
            ],
        )
    ]
