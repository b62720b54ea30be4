from django.db import migrations, models

from tasks_app.fields import ExactTextField, IdField


class Migration(migrations.Migration):
    dependencies = [("tasks_app", "0028_task_functions")]

    operations = [
        migrations.AddField(
            model_name="task",
            name="unique_key",
            field=ExactTextField(
                max_length=128, null=True, db_comment="submits with this key join the unfinished task"
            ),
        ),
        migrations.CreateModel(
            name="UniqueKey",
            fields=[
                (
                    "key_id",
                    IdField(
                        primary_key=True,
                        serialize=False,
                        db_comment="first 32 hex digits of the SHA-256 of queue, handler and key",
                    ),
                ),
                ("task_id", IdField(null=True, db_comment="the newest task; the key is free once it has ended")),
            ],
            options={"db_table": "orbit_unique_key", "default_permissions": ()},
        ),
        migrations.CreateModel(
            name="JoinedCall",
            fields=[
                ("call_id", IdField(primary_key=True, serialize=False, db_comment="32 hex digits, time-ordered")),
                ("namespace_id", IdField(db_comment="of the task")),
                ("reference", IdField(db_comment="the first 32 hex digits of the idempotency key's SHA-256")),
                ("task_id", IdField(db_comment="the task that it joined")),
            ],
            options={"db_table": "orbit_joined_call", "default_permissions": ()},
        ),
        migrations.AddIndex(
            model_name="joinedcall",
            index=models.Index(fields=["reference", "namespace_id"], name="joined_call_by_reference"),
        ),
    ]
