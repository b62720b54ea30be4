from django.db import migrations

from tasks_app.fields import AsciiField


class Migration(migrations.Migration):
    dependencies = [("tasks_app", "0024_bulk_runs")]

    operations = [
        migrations.AddField(
            model_name="task",
            name="origin",
            field=AsciiField(max_length=64, null=True, db_comment="identifies the work across replays and restores"),
        )
    ]
