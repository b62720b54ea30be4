from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("orbit_outbox", "0014_joblease")]

    operations = [
        migrations.CreateModel(
            name="OutboxTag",
            fields=[
                ("id", models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")),
                ("digest", models.CharField(max_length=32, help_text="of the tag")),
                ("entry_id", models.BigIntegerField(db_index=True)),
            ],
            options={"indexes": [models.Index(fields=["digest", "entry_id"], name="orbit_outbox_by_tag")]},
        )
    ]
