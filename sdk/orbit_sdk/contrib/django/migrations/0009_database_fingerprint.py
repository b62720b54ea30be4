from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("orbit_outbox", "0008_traceparent")]

    operations = [
        migrations.CreateModel(
            name="ProjectDatabase",
            fields=[
                ("id", models.SmallIntegerField(help_text="always 1", primary_key=True, serialize=False)),
                ("fingerprint", models.TextField(help_text="JSON: where the database has been used")),
            ],
        ),
        migrations.AddField(
            model_name="nodedatabase",
            name="accepts_copy",
            field=models.BooleanField(
                db_default=False, default=False, help_text="set from a confirmation until the next node has started"
            ),
        ),
    ]
