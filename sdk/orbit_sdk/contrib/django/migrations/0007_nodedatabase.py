from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("orbit_outbox", "0006_fairness_and_debounce")]

    operations = [
        migrations.CreateModel(
            name="NodeDatabase",
            fields=[
                (
                    "namespace",
                    models.CharField(
                        help_text="application/namespace", max_length=129, primary_key=True, serialize=False
                    ),
                ),
                ("database_id", models.CharField(help_text="the database in use", max_length=32)),
                (
                    "refused_id",
                    models.CharField(
                        blank=True, help_text="the database that was refused last, and can be confirmed", max_length=32
                    ),
                ),
            ],
        ),
    ]
