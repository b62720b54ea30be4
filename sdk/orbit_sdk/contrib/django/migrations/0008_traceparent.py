from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("orbit_outbox", "0007_nodedatabase")]

    operations = [
        migrations.AddField(
            model_name="outboxentry",
            name="traceparent",
            field=models.CharField(
                max_length=55, null=True, blank=True, help_text="the W3C trace context in which it was written"
            ),
        ),
    ]
