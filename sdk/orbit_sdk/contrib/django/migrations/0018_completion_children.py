from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("orbit_outbox", "0017_refusal_indexes")]

    operations = [
        migrations.AddField(
            model_name="completionrecord",
            name="children",
            field=models.TextField(
                null=True, help_text="what the work has published, as JSON, until Orbit has accepted it"
            ),
        ),
    ]
