"""Adds the table of stopped workflows, and marks atomic steps. Earlier steps and cancels stay as they are."""

from django.db import migrations, models

import tasks_app.fields


class Migration(migrations.Migration):
    dependencies = [
        ("tasks_app", "0075_step_of_attempt"),
    ]

    operations = [
        migrations.AddField(
            model_name="step",
            name="is_atomic",
            field=models.BooleanField(db_comment="true if it committed in a transaction, otherwise NULL", null=True),
        ),
        migrations.CreateModel(
            name="StoppedWorkflow",
            fields=[
                (
                    "task_id",
                    tasks_app.fields.IdField(db_comment="the canceled task's ID", primary_key=True, serialize=False),
                ),
                ("namespace_id", tasks_app.fields.IdField(db_comment="the namespace that it belongs to")),
                (
                    "dismissed_at",
                    tasks_app.fields.InstantField(
                        db_comment="when it was dismissed; NULL: it needs attention", null=True
                    ),
                ),
            ],
            options={
                "db_table": "orbit_stopped_workflow",
                "default_permissions": (),
                "indexes": [
                    models.Index(fields=["dismissed_at", "namespace_id", "task_id"], name="stopped_in_namespace")
                ],
            },
        ),
    ]
