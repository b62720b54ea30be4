"""Fills `restored_at`. The mark of a recovery was a fencing token as large as a time. No large table is copied."""

from django.apps.registry import Apps
from django.db import migrations
from django.db.backends.base.schema import BaseDatabaseSchemaEditor
from django.db.models import F

BATCH_ROWS = 5000
RAISED_TOKEN_MIN = 10**15  # Any time since 2001, in microseconds, is at least this. No count of claims is.


def mark_tasks(apps: Apps, schema_editor: BaseDatabaseSchemaEditor) -> None:
    tasks = apps.get_model("tasks_app", "Task").objects.using(schema_editor.connection.alias)
    tokens, after = tasks.order_by("pk").values_list("pk", "fencing_token"), ""
    while batch := list(tokens.filter(pk__gt=after)[:BATCH_ROWS]):
        marked = [task_id for task_id, token in batch if token >= RAISED_TOKEN_MIN]
        tasks.filter(pk__in=marked, restored_at=None).update(restored_at=F("fencing_token"))
        after, _ = batch[-1]


class Migration(migrations.Migration):
    atomic = False

    dependencies = [("tasks_app", "0062_task_restored_at")]

    operations = [migrations.RunPython(mark_tasks, migrations.RunPython.noop)]
