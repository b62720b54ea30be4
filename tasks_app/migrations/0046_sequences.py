"""Adds sequences."""

from django.db import migrations, models

from tasks_app.fields import ExactTextField, IdField, InstantField


class Migration(migrations.Migration):
    dependencies = [("tasks_app", "0045_tags")]

    operations = [
        migrations.CreateModel(
            name="TaskSequence",
            fields=[
                (
                    "sequence_id",
                    IdField(
                        primary_key=True,
                        serialize=False,
                        db_comment="first 32 hex digits of the SHA-256 of namespace and key",
                    ),
                ),
                ("namespace_id", IdField(db_comment="of its tasks")),
                ("sequence_key", ExactTextField(max_length=128, db_comment="printable, compared byte for byte")),
                ("head_id", IdField(db_comment="the task in the first place")),
                ("head_position", models.BigIntegerField(db_comment="of the first place")),
                ("last_position", models.BigIntegerField(db_comment="the highest one given out")),
                ("halted_at", InstantField(null=True, db_comment="since when the head is a dead letter")),
                ("recheck_at", InstantField(null=True, db_comment="set if the head may not have been woken")),
            ],
            options={"db_table": "orbit_sequence", "default_permissions": ()},
        ),
        migrations.AddIndex(
            model_name="tasksequence", index=models.Index(fields=["halted_at"], name="sequence_halted")
        ),
        migrations.AddIndex(
            model_name="tasksequence", index=models.Index(fields=["recheck_at"], name="sequence_to_recheck")
        ),
        migrations.CreateModel(
            name="SequencePlace",
            fields=[
                ("task_id", IdField(primary_key=True, serialize=False, db_comment="the task that has the place")),
                ("sequence_id", IdField(db_comment="in which sequence")),
                ("position", models.BigIntegerField(db_comment="rises in the order of acceptance")),
                ("due_at", InstantField(null=True, db_comment="the end of the task's own delay; NULL: it has none")),
            ],
            options={"db_table": "orbit_sequence_place", "default_permissions": ()},
        ),
        migrations.AddIndex(
            model_name="sequenceplace", index=models.Index(fields=["sequence_id", "position"], name="place_in_sequence")
        ),
        migrations.AddField(
            model_name="task",
            name="sequence_key",
            field=ExactTextField(max_length=128, null=True, db_comment="tasks with one key run in order"),
        ),
        migrations.AddField(
            model_name="task",
            name="sequence_continues",
            field=models.BooleanField(null=True, db_comment="true: its failure halts no sequence; else NULL"),
        ),
    ]
