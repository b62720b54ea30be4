from django.db import migrations

from tasks_app.fields import AsciiField, LongTextField


class Migration(migrations.Migration):
    dependencies = [("tasks_app", "0038_retry_on_request")]

    operations = [
        migrations.AddField(
            model_name="planset",
            name="tasks",
            field=LongTextField(null=True, db_comment="JSON: names and queues that the source's tasks have had"),
        ),
        migrations.AddField(
            model_name="idempotencyrecord",
            name="call_digest",
            field=AsciiField(max_length=128, null=True, db_comment="hashes of a task's call and of each option"),
        ),
    ]
