from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("orbit_outbox", "0011_site_permissions")]

    operations = [
        migrations.SeparateDatabaseAndState(
            state_operations=[
                migrations.AlterField(
                    model_name="outboxentry",
                    name="fairness_hash",
                    field=models.BigIntegerField(
                        default=0, db_default=0, help_text="a hash of the queue and the fairness key"
                    ),
                ),
            ]
        ),
    ]
