from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("orbit_outbox", "0009_database_fingerprint")]

    operations = [
        migrations.CreateModel(
            name="CompletionRecord",
            fields=[
                (
                    "key",
                    models.CharField(
                        max_length=64,
                        primary_key=True,
                        serialize=False,
                        help_text="a digest of the origin and the step",
                    ),
                ),
                (
                    "origin_time",
                    models.BigIntegerField(help_text="when Orbit first accepted the work, in seconds since the epoch"),
                ),
                ("queue_id", models.CharField(max_length=32, help_text="of the task")),
                ("handler", models.CharField(max_length=128, help_text="of the task")),
                ("result", models.TextField(null=True, help_text="as JSON; NULL if the work is not committed")),
                ("attempt_id", models.CharField(max_length=32, null=True, help_text="the attempt that committed")),
                (
                    "fences",
                    models.JSONField(
                        default=dict, help_text="by task ID, the highest fencing token that must not commit"
                    ),
                ),
                ("used_at", models.DateTimeField(db_index=True, help_text="when it was last written or found")),
            ],
        )
    ]
