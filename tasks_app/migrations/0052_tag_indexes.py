"""Indexes tags by their task's final state and handler, without blocking the table."""

from django.db import migrations, models

from tasks_app.migrations._online_indexes import AddIndexOnline

OF_TAG = ["namespace_id", "tag", "task_id"]


class Migration(migrations.Migration):
    atomic = False

    dependencies = [("tasks_app", "0051_tag_columns")]

    operations = [
        AddIndexOnline("tasktag", models.Index(fields=["final_state", *OF_TAG], name="tag_by_state")),
        # The SDK takes this one for the sign that both exist.
        AddIndexOnline("tasktag", models.Index(fields=["handler_ref", "final_state", *OF_TAG], name="tag_by_handler")),
    ]
