"""Records snoozes, and their holds on queues and fairness keys."""

from django.db import migrations

from tasks_app.fields import InstantField


class Migration(migrations.Migration):
    dependencies = [("tasks_app", "0043_failure_watches")]

    operations = [
        migrations.AddField(
            model_name="attempt",
            name="snoozed_until",
            field=InstantField(db_comment="when the task asked to run again; NULL: it did not snooze", null=True),
        ),
        migrations.AddField(
            model_name="fairnesskey",
            name="held_until",
            field=InstantField(db_comment="a snooze keeps its tasks from starting until then", null=True),
        ),
        migrations.AddField(
            model_name="queue",
            name="held_until",
            field=InstantField(db_comment="a snooze keeps its tasks from starting until then", null=True),
        ),
        migrations.AddField(
            model_name="queue",
            name="keys_held_until",
            field=InstantField(db_comment="no hold of a fairness key lasts longer", null=True),
        ),
    ]
