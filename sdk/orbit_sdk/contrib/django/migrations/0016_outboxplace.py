from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("orbit_outbox", "0015_outboxtag")]

    operations = [
        migrations.CreateModel(
            name="OutboxPlace",
            fields=[
                ("id", models.BigIntegerField(primary_key=True, serialize=False, help_text="of the entry")),
                ("digest", models.CharField(max_length=32, help_text="of the destination and the sequence key")),
            ],
            options={"indexes": [models.Index(fields=["digest", "id"], name="orbit_outbox_by_sequence")]},
        )
    ]
