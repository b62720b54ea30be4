from django.db import migrations

from tasks_app.fields import IdField, InstantField


class Migration(migrations.Migration):
    dependencies = [("tasks_app", "0018_fairness_keys")]

    operations = [
        migrations.CreateModel(
            name="Burst",
            fields=[
                (
                    "burst_id",
                    IdField(
                        db_comment="first 32 hex digits of the SHA-256 of queue, handler and key",
                        primary_key=True,
                        serialize=False,
                    ),
                ),
                (
                    "task_id",
                    IdField(db_comment="the newest task; the burst is over once that task has started or ended"),
                ),
                ("began_at", InstantField(db_comment="when the first task of the burst was accepted")),
            ],
            options={"db_table": "orbit_burst", "default_permissions": ()},
        )
    ]
