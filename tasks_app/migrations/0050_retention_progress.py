"""Lets the nodes share the progress of retention."""

from django.db import migrations, models

from tasks_app.fields import IdField, InstantField, LongTextField


class Migration(migrations.Migration):
    dependencies = [("tasks_app", "0049_bulk_first_pass")]

    operations = [
        migrations.CreateModel(
            name="RetentionProgress",
            fields=[
                ("progress_id", models.SmallIntegerField(db_comment="always 1", primary_key=True, serialize=False)),
                ("holder", IdField(db_comment="random ID of the process that last ran retention")),
                ("held_until", InstantField(db_comment="when another process may take over")),
                ("data", LongTextField(db_comment="JSON: the key at which each kind of row continues")),
            ],
            options={"db_table": "orbit_retention_progress", "default_permissions": ()},
        ),
    ]
