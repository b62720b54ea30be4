from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("orbit_outbox", "0013_smaller_indexes")]

    operations = [
        migrations.CreateModel(
            name="JobLease",
            fields=[
                ("job", models.CharField(max_length=150, primary_key=True, serialize=False)),
                ("holder", models.CharField(max_length=300, help_text="HOSTNAME:PID:TOKEN; empty after a release")),
                ("renewed_at", models.DateTimeField(help_text="by the database's clock")),
                ("wanted_at", models.DateTimeField(null=True, help_text="when a standby last announced itself")),
            ],
        )
    ]
