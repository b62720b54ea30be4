from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("orbit_outbox", "0018_completion_children")]

    operations = [
        migrations.AddField(
            model_name="outboxentry",
            name="is_refusal_reported",
            field=models.BooleanField(
                null=True, blank=True, help_text="true if on_failure was enqueued and nobody has resent it since"
            ),
        ),
    ]
