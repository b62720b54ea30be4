"""Names every kind and state of a command, and gives a deferred cancel its own column."""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("orbit_outbox", "0021_own_columns")]

    operations = [
        migrations.AddField(
            model_name="outboxcommand",
            name="is_deferred",
            field=models.BooleanField(
                default=False, db_default=False, help_text="it follows the rest of its transaction"
            ),
        ),
        migrations.AlterField(
            model_name="outboxcommand",
            name="action",
            field=models.CharField(
                max_length=8,
                choices=[("CANCEL", "Cancel"), ("SIGNAL", "Signal"), ("SCHEDULE", "Schedule"), ("ERASE", "Erase")],
            ),
        ),
        migrations.AlterField(
            model_name="outboxcommand",
            name="state",
            field=models.CharField(
                max_length=8,
                choices=[("PENDING", "Pending"), ("REFUSED", "Refused"), ("DEFERRED", "Deferred")],
                default="PENDING",
            ),
        ),
        migrations.RemoveIndex(model_name="outboxcommand", name="orbit_command_due"),
        migrations.AddIndex(
            model_name="outboxcommand",
            index=models.Index(
                fields=["state", "destination", "next_attempt_at", "is_deferred", "id"], name="orbit_command_due"
            ),
        ),
        migrations.AddConstraint(
            model_name="outboxcommand",
            constraint=models.CheckConstraint(
                name="orbit_command_state_fits_action",
                condition=models.Q(state__in=["PENDING", "REFUSED"], action__in=["CANCEL", "SIGNAL", "SCHEDULE"])
                | models.Q(state="DEFERRED", action__in=["ERASE", "SCHEDULE"]),
            ),
        ),
    ]
