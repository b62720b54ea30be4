import time

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("orbit_celery", "0001_initial")]

    operations = [
        migrations.AddField(
            model_name="delivery",
            name="origin_at",
            field=models.FloatField(db_default=0.0, default=time.time, help_text="when its canvas was sent"),
        ),
    ]
