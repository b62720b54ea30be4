"""Fills `wait_kind`. The kind of a wait was the UTC offset of its deadline. No large table is copied."""

from django.apps.registry import Apps
from django.db import migrations
from django.db.backends.base.schema import BaseDatabaseSchemaEditor
from django.db.models import Q

from tasks_app.migrations._online_checks import AddCheckOnline
from tasks_app.models.constraints import check

BATCH_ROWS = 5000
RECORD_BYTES = len('{"until":"2030-01-01T00:00:00.000000-00:00"}')
KINDS = {"-00:00": "SLEEP", "-00:01": "SIGNAL"}


def fill(apps: Apps, schema_editor: BaseDatabaseSchemaEditor) -> None:
    steps = apps.get_model("tasks_app", "Step").objects.using(schema_editor.connection.alias)
    sizes, after = steps.order_by("pk").values_list("pk", "size"), ""
    while batch := list(sizes.filter(pk__gt=after)[:BATCH_ROWS]):
        candidates = [step_id for step_id, size in batch if size == RECORD_BYTES]
        deadlines = steps.filter(pk__in=candidates, state="DONE", result__startswith='{"until":')
        for offset, kind in KINDS.items():
            deadlines.filter(result__endswith=f'{offset}"}}').update(wait_kind=kind)
        after, _ = batch[-1]


class Migration(migrations.Migration):
    atomic = False

    dependencies = [("tasks_app", "0066_step_wait_kind")]

    operations = [
        migrations.RunPython(fill, migrations.RunPython.noop),
        AddCheckOnline(
            "step",
            check("step_wait_kind_fits", Q(wait_kind=None) | Q(wait_kind__in=["SLEEP", "SIGNAL"], state="DONE")),
        ),
    ]
