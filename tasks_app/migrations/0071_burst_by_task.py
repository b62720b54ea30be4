"""Indexes debounce groups by their newest task, without blocking the table."""

from django.db import migrations, models

from tasks_app.migrations._online_indexes import AddIndexOnline


class Migration(migrations.Migration):
    atomic = False

    dependencies = [("tasks_app", "0070_fill_attempt_ends_and_tags")]

    operations = [AddIndexOnline("burst", models.Index(fields=["task_id"], name="burst_by_task"))]
