from django.db import migrations, models


class Migration(migrations.Migration):
    """Both columns have database defaults, so processes that do not know them can still insert entries."""

    dependencies = [("orbit_outbox", "0002_feedposition")]

    operations = [
        migrations.AddField(
            model_name="outboxentry",
            name="priority",
            field=models.SmallIntegerField(db_default=0, default=0, help_text="higher priorities are sent first"),
        ),
        migrations.AddField(
            model_name="outboxentry",
            name="destination",
            field=models.CharField(
                blank=True,
                db_default="",
                default="",
                help_text="the alias in TASKS; empty for the main one",
                max_length=100,
            ),
        ),
        migrations.AddIndex(
            model_name="outboxentry",
            index=models.Index(
                fields=["state", "destination", "-priority", "next_attempt_at", "id"], name="orbit_outbox_urgent"
            ),
        ),
    ]
