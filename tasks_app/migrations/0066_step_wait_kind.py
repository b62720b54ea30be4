from django.db import migrations

from tasks_app.fields import AsciiField


class Migration(migrations.Migration):
    dependencies = [("tasks_app", "0065_outbox_positions")]

    operations = [
        migrations.AddField(
            "step",
            "wait_kind",
            AsciiField(
                choices=[("SLEEP", "Sleep"), ("SIGNAL", "Signal")],
                db_comment="the wait whose deadline the result is, if any",
                max_length=6,
                null=True,
            ),
        ),
    ]
