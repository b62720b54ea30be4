"""Records that a database which already has tenants keeps its periods until ORBIT_RETAIN_SUCCEEDED is set."""

from django.apps.registry import Apps
from django.db import migrations, models
from django.db.backends.base.schema import BaseDatabaseSchemaEditor

from tasks_app.fields import IdField


def keep_existing_periods(apps: Apps, schema_editor: BaseDatabaseSchemaEditor) -> None:
    alias = schema_editor.connection.alias
    if apps.get_model("tasks_app", "Application").objects.using(alias).exists():
        rows = apps.get_model("tasks_app", "ShortHistory").objects.using(alias)
        rows.update_or_create(history_id=1, defaults={"needs_setting": True})


class Migration(migrations.Migration):
    dependencies = [("tasks_app", "0034_smaller_indexes")]

    operations = [
        migrations.CreateModel(
            name="ShortHistory",
            fields=[
                ("history_id", models.SmallIntegerField(db_comment="always 1", primary_key=True, serialize=False)),
                ("needs_setting", models.BooleanField(db_comment="the database predates the default", default=False)),
                ("deleted_until", IdField(db_comment="the newest task that was deleted after this period", null=True)),
            ],
            options={"db_table": "orbit_short_history", "default_permissions": ()},
        ),
        migrations.RunPython(keep_existing_periods, migrations.RunPython.noop),
    ]
