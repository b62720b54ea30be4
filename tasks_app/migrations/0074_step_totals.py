"""Gives steps columns for their task's totals. A task's next step fills them."""

from django.db import migrations, models

COMMENTS = {
    "total_steps": "in the task's last row: its DONE steps; NULL: not counted",
    "total_step_bytes": "in the task's last row: the size of their results",
    "total_signals": "in the task's last row: its signals",
    "total_signal_bytes": "in the task's last row: their size in a frame",
}


class Migration(migrations.Migration):
    dependencies = [("tasks_app", "0073_vacuum_indexes")]

    operations = [
        migrations.AddField("step", name, models.IntegerField(db_comment=comment, null=True))
        for name, comment in COMMENTS.items()
    ]
