"""Records the handler and the final state of a task with each of its tags. No table is copied, except on SQLite."""

from django.db import migrations, models

from tasks_app.fields import AsciiField


class Migration(migrations.Migration):
    dependencies = [("tasks_app", "0050_retention_progress")]

    operations = [
        migrations.AddField(
            model_name="tasktag",
            name="handler_ref",
            field=models.BigIntegerField(db_default=0, db_comment="the task's handler; 0: not recorded yet"),
        ),
        migrations.AddField(
            model_name="tasktag",
            name="final_state",
            field=AsciiField(
                max_length=9, db_default="", db_comment="the state in which the task ended; empty: not recorded yet"
            ),
        ),
    ]
