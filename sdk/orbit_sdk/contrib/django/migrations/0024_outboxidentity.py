from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("orbit_outbox", "0023_move_hidden_facts")]

    operations = [
        migrations.CreateModel(
            name="OutboxIdentity",
            fields=[
                ("id", models.SmallIntegerField(help_text="always 1", primary_key=True, serialize=False)),
                ("random_id", models.CharField(help_text="stored by the first relay", max_length=32)),
            ],
        )
    ]
