from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [
        ("orbit_outbox", "0003_priority_and_destination"),
    ]

    operations = [
        migrations.CreateModel(
            name="OutboxCommand",
            fields=[
                ("id", models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")),
                ("reference", models.CharField(db_index=True, help_text="the ID of the result", max_length=32)),
                ("entry_id", models.BigIntegerField(help_text="the task's outbox entry, if it had one", null=True)),
                (
                    "destination",
                    models.CharField(
                        blank=True, default="", help_text="the alias in TASKS; empty for the main one", max_length=100
                    ),
                ),
                (
                    "action",
                    models.CharField(
                        choices=[("CANCEL", "Cancel"), ("SIGNAL", "Signal")], help_text="CANCEL or SIGNAL", max_length=8
                    ),
                ),
                ("name", models.CharField(blank=True, default="", help_text="the name of the signal", max_length=128)),
                ("payload", models.TextField(help_text="the signal's payload or the reason for the cancel, as JSON")),
                (
                    "state",
                    models.CharField(
                        choices=[("PENDING", "Pending"), ("SENT", "Sent"), ("REFUSED", "Refused")],
                        default="PENDING",
                        help_text="PENDING or REFUSED",
                        max_length=8,
                    ),
                ),
                ("attempts", models.PositiveIntegerField(default=0, help_text="failed attempts to deliver it")),
                ("next_attempt_at", models.DateTimeField(help_text="not sent before")),
                ("error_code", models.CharField(blank=True, default="", help_text="the last refusal", max_length=64)),
                ("error_message", models.TextField(blank=True, default="", help_text="the last refusal, for people")),
                ("created_at", models.DateTimeField(help_text="when it was requested")),
            ],
            options={
                "indexes": [models.Index(fields=["state", "destination", "next_attempt_at"], name="orbit_command_due")],
            },
        ),
    ]
