"""Stores the role with which a project's user runs a bulk operation, because they have no account."""

from django.db import migrations

from tasks_app.fields import AsciiField, IdField


class Migration(migrations.Migration):
    dependencies = [("tasks_app", "0029_unique_keys")]

    operations = [
        migrations.AddField(
            model_name="bulkoperation",
            name="run_role",
            field=AsciiField(max_length=8, null=True, db_comment="role of run_by, if they are a project's user"),
        ),
        migrations.AddField(
            model_name="bulkoperation",
            name="run_application_id",
            field=IdField(null=True, db_comment="application of run_by, if they are a project's user"),
        ),
    ]
