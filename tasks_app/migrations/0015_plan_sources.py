from django.db import migrations, models

import tasks_app.fields


class Migration(migrations.Migration):
    dependencies = [
        ("tasks_app", "0014_task_reference"),
    ]

    operations = [
        migrations.CreateModel(
            name="PlanSet",
            fields=[
                ("id", models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")),
                (
                    "source",
                    tasks_app.fields.ExactTextField(db_comment="program that declares the plans", max_length=128),
                ),
                (
                    "digest",
                    tasks_app.fields.AsciiField(
                        db_comment="SHA-256 of the names and definitions, in hex", max_length=64
                    ),
                ),
                ("created_at", tasks_app.fields.InstantField(db_comment="when it was first declared")),
            ],
            options={
                "db_table": "orbit_plan_set",
                "default_permissions": (),
            },
        ),
        migrations.CreateModel(
            name="PlanSetWorker",
            fields=[
                ("id", models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")),
                ("worker_id", tasks_app.fields.IdField(db_comment="chosen by the worker")),
                (
                    "expires_at",
                    tasks_app.fields.InstantField(db_comment="when it counts as gone, unless it syncs again"),
                ),
            ],
            options={
                "db_table": "orbit_plan_set_worker",
                "default_permissions": (),
            },
        ),
        migrations.AddField(
            model_name="plan",
            name="removed",
            field=models.BooleanField(db_comment="its source no longer declares it", db_default=False, default=False),
        ),
        migrations.AddField(
            model_name="plan",
            name="source",
            field=tasks_app.fields.ExactTextField(
                db_comment="program that declares it in code; NULL: none", max_length=128, null=True
            ),
        ),
        migrations.AddConstraint(
            model_name="plan",
            constraint=models.CheckConstraint(
                condition=models.Q(
                    ("removed", False),
                    models.Q(("next_fire_at__isnull", True), ("source__isnull", False)),
                    _connector="OR",
                ),
                name="plan_removed_fires_nothing",
            ),
        ),
        migrations.AddField(
            model_name="planset",
            name="namespace",
            field=tasks_app.fields.Reference(db_comment="tenant", to="tasks_app.namespace"),
        ),
        migrations.AddField(
            model_name="plansetworker",
            name="namespace",
            field=tasks_app.fields.Reference(db_comment="tenant", to="tasks_app.namespace"),
        ),
        migrations.AddField(
            model_name="plansetworker",
            name="plan_set",
            field=tasks_app.fields.Reference(db_comment="what it declares", to="tasks_app.planset"),
        ),
        migrations.AddConstraint(
            model_name="planset",
            constraint=models.UniqueConstraint(fields=("namespace", "source", "digest"), name="plan_set_unique"),
        ),
        migrations.AddConstraint(
            model_name="plansetworker",
            constraint=models.UniqueConstraint(fields=("namespace", "worker_id"), name="plan_set_worker_unique"),
        ),
    ]
