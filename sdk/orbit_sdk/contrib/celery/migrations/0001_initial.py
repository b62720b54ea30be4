from django.db import migrations, models


class Migration(migrations.Migration):
    initial = True

    dependencies = []

    operations = [
        migrations.CreateModel(
            name="RateLimit",
            fields=[
                (
                    "name_digest",
                    models.CharField(
                        help_text="a digest of the task's name", max_length=32, primary_key=True, serialize=False
                    ),
                ),
                ("next_start", models.FloatField(default=0.0)),
                ("next_turn", models.FloatField(default=0.0, help_text="when the next task that must wait returns")),
            ],
            options={
                "default_permissions": (),
            },
        ),
        migrations.CreateModel(
            name="Revocation",
            fields=[
                (
                    "id_digest",
                    models.CharField(
                        help_text="a digest of Celery's task ID", max_length=32, primary_key=True, serialize=False
                    ),
                ),
                ("signal", models.SmallIntegerField(default=0, help_text="for a running task; 0 lets it finish")),
                ("revoked_at", models.FloatField(db_index=True)),
            ],
            options={
                "default_permissions": (),
            },
        ),
        migrations.CreateModel(
            name="Worker",
            fields=[
                (
                    "name",
                    models.CharField(
                        help_text="its node name and process ID", max_length=255, primary_key=True, serialize=False
                    ),
                ),
                ("description", models.TextField(help_text="its queues, tasks and concurrency, as JSON")),
                ("seen_at", models.FloatField()),
            ],
            options={
                "default_permissions": (),
            },
        ),
        migrations.CreateModel(
            name="Delivery",
            fields=[
                (
                    "reference",
                    models.CharField(help_text="of the outbox entry", max_length=32, primary_key=True, serialize=False),
                ),
                ("id_digest", models.CharField(help_text="a digest of Celery's task ID", max_length=32)),
                ("queue", models.CharField(max_length=128)),
                (
                    "state",
                    models.CharField(
                        choices=[
                            ("WAITING", "Waiting"),
                            ("RUNNING", "Running"),
                            ("SUCCESS", "Success"),
                            ("FAILURE", "Failure"),
                            ("REVOKED", "Revoked"),
                            ("IGNORED", "Ignored"),
                            ("MOVED", "Moved"),
                        ],
                        default="WAITING",
                        max_length=7,
                    ),
                ),
                ("message", models.TextField(help_text="as JSON, if the task's payload may not hold it", null=True)),
                ("retry", models.TextField(help_text="the message of the latest retry, as JSON", null=True)),
                ("outcome", models.TextField(help_text="what an attempt reports to Orbit, as JSON", null=True)),
                ("has_ended", models.BooleanField(default=False, help_text="its chord has counted it")),
                ("has_succeeded", models.BooleanField(default=False, help_text="its chain and callbacks were sent")),
                ("task_id", models.CharField(default="", help_text="Orbit's, once it is known", max_length=32)),
                ("attempt", models.BigIntegerField(default=0, help_text="the latest that began")),
                ("fencing_token", models.BigIntegerField(default=0, help_text="of that attempt")),
                (
                    "worker",
                    models.CharField(default="", help_text="the name of the worker that runs it", max_length=255),
                ),
                ("pid", models.IntegerField(default=0, help_text="of the process that runs it")),
                ("starts_at", models.FloatField(help_text="when it is due, or when it started")),
                ("check_at", models.FloatField(help_text="when it is next compared with Orbit's task")),
                (
                    "is_urgent",
                    models.BooleanField(default=False, help_text="that comparison is likely to find a difference"),
                ),
            ],
            options={
                "default_permissions": (),
                "indexes": [
                    models.Index(fields=["id_digest"], name="orbit_delivery_celery_id"),
                    models.Index(fields=["task_id"], name="orbit_delivery_task"),
                    models.Index(fields=["state", "queue"], name="orbit_delivery_state"),
                    models.Index(fields=["is_urgent", "check_at"], name="orbit_delivery_due"),
                ],
                "constraints": [
                    models.CheckConstraint(
                        condition=models.Q(
                            ("state__in", ["WAITING", "RUNNING", "SUCCESS", "FAILURE", "REVOKED", "IGNORED", "MOVED"])
                        ),
                        name="orbit_delivery_state_is_known",
                    )
                ],
            },
        ),
    ]
