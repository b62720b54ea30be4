"""Adds the columns for facts that were encoded in others. They are nullable, so no table is copied."""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("orbit_outbox", "0020_resend_too_new")]

    operations = [
        migrations.AddField(
            model_name="outboxentry",
            name="canceled_at",
            field=models.DateTimeField(null=True, blank=True, help_text="when it was canceled, if it was unsent then"),
        ),
        migrations.AddField(
            model_name="outboxentry",
            name="position",
            field=models.BigIntegerField(null=True, blank=True, help_text="its order among calls; NULL for the ID"),
        ),
    ]
