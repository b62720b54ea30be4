"""Starts the shorter retention of submissions after the existing audit entries, which keep their period."""

from django.apps.registry import Apps
from django.db import migrations, models
from django.db.backends.base.schema import BaseDatabaseSchemaEditor

from tasks_app.fields import IdField


def keep_existing_entries(apps: Apps, schema_editor: BaseDatabaseSchemaEditor) -> None:
    entries = apps.get_model("tasks_app", "AuditEntry").objects.using(schema_editor.connection.alias)
    positions = apps.get_model("tasks_app", "AuditPosition").objects.using(schema_editor.connection.alias)
    if newest := entries.order_by("-audit_id").values_list("audit_id", flat=True).first():
        positions.update_or_create(position_id=1, defaults={"audit_id": newest})


class Migration(migrations.Migration):
    dependencies = [("tasks_app", "0030_bulk_project_users")]

    operations = [
        migrations.CreateModel(
            name="AuditPosition",
            fields=[
                ("position_id", models.SmallIntegerField(db_comment="always 1", primary_key=True, serialize=False)),
                ("audit_id", IdField(db_comment="the entries up to this one are kept for ORBIT_RETAIN_AUDIT")),
            ],
            options={"db_table": "orbit_audit_position", "default_permissions": ()},
        ),
        migrations.RunPython(keep_existing_entries, migrations.RunPython.noop),
    ]
