"""Adds the tags of tasks."""

from django.db import migrations, models

from tasks_app.fields import ExactTextField, IdField, LongTextField


class Migration(migrations.Migration):
    dependencies = [("tasks_app", "0044_snoozes")]

    operations = [
        migrations.CreateModel(
            name="TaskTag",
            fields=[
                (
                    "pk",
                    models.CompositePrimaryKey(
                        "task_id", "tag", blank=True, editable=False, primary_key=True, serialize=False
                    ),
                ),
                ("namespace_id", IdField(db_comment="of the task")),
                ("tag", ExactTextField(max_length=128, db_comment="printable, compared byte for byte")),
                ("task_id", IdField(db_comment="the task that has the tag")),
            ],
            options={"db_table": "orbit_task_tag", "default_permissions": ()},
        ),
        migrations.AddIndex(
            model_name="tasktag",
            index=models.Index(fields=["namespace_id", "tag", "task_id"], name="task_with_tag"),
        ),
        migrations.AddField(
            model_name="task",
            name="tags",
            field=LongTextField(null=True, db_comment="JSON list, indexed by orbit_task_tag; NULL: no tags"),
        ),
    ]
