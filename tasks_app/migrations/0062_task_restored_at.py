from django.db import migrations

from tasks_app.fields import InstantField


class Migration(migrations.Migration):
    dependencies = [("tasks_app", "0061_cancel_remainder")]

    operations = [
        migrations.AddField(
            "task",
            "restored_at",
            InstantField(db_comment="time of a recovery before which it may have run without a record", null=True),
        ),
    ]
