from django.db import migrations, models

from tasks_app.fields import AsciiField, ExactTextField, IdField, InstantField, LongTextField


class Migration(migrations.Migration):
    dependencies = [("tasks_app", "0020_database_identity")]

    operations = [
        migrations.CreateModel(
            name="StandingCancel",
            fields=[
                ("cancel_id", IdField(primary_key=True, serialize=False, db_comment="32 hex digits, time-ordered")),
                ("namespace_id", IdField(db_comment="of the tasks")),
                ("enqueued_before", InstantField(db_comment="tasks that were enqueued from this time on do not match")),
                ("criteria", LongTextField(db_comment="JSON object: the other conditions that a task must meet")),
                ("actor_kind", AsciiField(max_length=10, db_comment="as in the audit log")),
                ("actor", ExactTextField(max_length=150, db_comment="credential id or user name")),
                ("reason", models.CharField(max_length=1000, null=True, db_comment="as given by the actor")),
            ],
            options={"db_table": "orbit_standing_cancel", "default_permissions": ()},
        ),
        migrations.AddIndex(
            model_name="standingcancel",
            index=models.Index(fields=["namespace_id", "enqueued_before"], name="standing_cancel_by_time"),
        ),
    ]
