"""Numbers the parts of a bulk operation in a column instead of their keys, and merges `step_at` into `run_at`."""

from django.apps.registry import Apps
from django.db import migrations, models
from django.db.backends.base.schema import BaseDatabaseSchemaEditor
from django.db.models import F, Q

from tasks_app.models.constraints import at_least, only_when


def convert(apps: Apps, schema_editor: BaseDatabaseSchemaEditor) -> None:
    """The keys of parts were `key` or `key:0000`, then `key:0001`, and so on."""
    connection = schema_editor.connection
    parts = apps.get_model("tasks_app", "BulkOperation").objects.using(connection.alias)
    for bulk_id, form_key in list(parts.filter(form_key__regex=r":[0-9]{4}$").values_list("pk", "form_key")):
        key, _, number = form_key.rpartition(":")
        parts.filter(pk=bulk_id).update(form_key=key, part=int(number))
    with connection.cursor() as cursor:
        columns = connection.introspection.get_table_description(cursor, "orbit_bulk_operation")
    if any(column.name == "step_at" for column in columns):  # An interrupted run may have dropped it.
        parts.filter(step_at__isnull=False).update(run_at=F("step_at"))


class Migration(migrations.Migration):
    dependencies = [("tasks_app", "0059_repairs_after_older_servers")]

    operations = [
        migrations.AddField(
            "bulkoperation",
            "part",
            models.SmallIntegerField(db_comment="its number among the parts of the operation, from 0", db_default=0),
        ),
        migrations.RemoveConstraint("bulkoperation", "bulk_form_key_unique"),
        migrations.RunPython(convert, migrations.RunPython.noop),
        migrations.RemoveIndex("bulkoperation", "bulk_to_step"),
        migrations.RemoveField("bulkoperation", "step_at"),
        migrations.AddConstraint(
            "bulkoperation", models.UniqueConstraint(fields=("form_key", "part"), name="bulk_part_unique")
        ),
        migrations.AddConstraint("bulkoperation", at_least("bulk_part_not_negative", "part", 0)),
        migrations.AddConstraint(
            "bulkoperation", only_when("bulk_only_first_part_runs", "run_at", condition=Q(part=0))
        ),
    ]
