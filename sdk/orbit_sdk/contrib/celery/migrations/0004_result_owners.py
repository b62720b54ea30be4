from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("orbit_celery", "0003_tenants")]

    operations = [
        migrations.CreateModel(
            name="ResultOwner",
            fields=[
                (
                    "id_digest",
                    models.CharField(
                        help_text="a digest of Celery's task ID", max_length=32, primary_key=True, serialize=False
                    ),
                ),
                ("celery_id", models.TextField(help_text="of a task or a saved group")),
                ("tenant", models.CharField(help_text="empty for a task without one", max_length=64)),
                ("check_at", models.FloatField(db_index=True, help_text="when its result may have expired")),
            ],
            options={"default_permissions": ()},
        ),
    ]
