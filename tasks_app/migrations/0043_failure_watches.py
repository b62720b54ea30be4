from django.db import migrations, models

import tasks_app.fields


class Migration(migrations.Migration):
    dependencies = [
        ("tasks_app", "0042_attempt_runs_until"),
    ]

    operations = [
        migrations.CreateModel(
            name="Failure",
            fields=[
                ("task_id", tasks_app.fields.IdField(db_comment="which task", primary_key=True, serialize=False)),
                ("queue_id", tasks_app.fields.IdField(db_comment="its queue")),
                ("watch_id", models.BigIntegerField(db_comment="the watch of its handler")),
            ],
            options={
                "db_table": "orbit_failure",
                "default_permissions": (),
                "indexes": [models.Index(fields=["watch_id", "task_id"], name="failure_of_watch")],
            },
        ),
        migrations.CreateModel(
            name="FailureWatch",
            fields=[
                (
                    "watch_id",
                    models.BigAutoField(
                        db_comment="stands for the handler in its failures", primary_key=True, serialize=False
                    ),
                ),
                ("namespace_id", tasks_app.fields.IdField(db_comment="tenant")),
                (
                    "handler",
                    tasks_app.fields.ExactTextField(db_comment="printable, compared byte for byte", max_length=128),
                ),
                ("expires_at", tasks_app.fields.InstantField(db_comment="later failures are not recorded")),
            ],
            options={
                "db_table": "orbit_failure_watch",
                "default_permissions": (),
                "constraints": [
                    models.UniqueConstraint(fields=("handler", "namespace_id"), name="failure_watch_unique")
                ],
            },
        ),
    ]
