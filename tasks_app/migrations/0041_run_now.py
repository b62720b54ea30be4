"""Adds the bulk operation RUN_NOW and the permissions to run tasks now."""

from django.db import migrations, models

from tasks_app.fields import InstantField
from tasks_app.models.constraints import is_member


class Migration(migrations.Migration):
    dependencies = [("tasks_app", "0040_count_parts")]

    operations = [
        migrations.AlterModelOptions(
            name="task",
            options={
                "permissions": [
                    ("read_payload", "Can read payloads, results and errors"),
                    ("cancel_task", "Can cancel tasks"),
                    ("reconcile_task", "Can reconcile tasks with an unknown outcome"),
                    ("replay_task", "Can replay one task"),
                    ("replay_tasks", "Can replay many tasks at once"),
                    ("dismiss_task", "Can dismiss dead letters"),
                    ("dismiss_tasks", "Can dismiss many dead letters at once"),
                    ("submit_task", "Can submit tasks"),
                    ("cancel_tasks", "Can cancel many tasks at once"),
                    ("export_tasks", "Can export tasks"),
                    ("run_task_now", "Can run a delayed or retrying task now"),
                    ("run_tasks_now", "Can run many delayed or retrying tasks now"),
                ]
            },
        ),
        migrations.AddField(
            model_name="bulkoperation",
            name="step_at",
            field=InstantField(db_comment="RUN_NOW: replaces run_at", null=True),
        ),
        migrations.AddIndex(model_name="bulkoperation", index=models.Index(fields=["step_at"], name="bulk_to_step")),
        migrations.RemoveConstraint(model_name="bulkoperation", name="bulk_verb_known"),
        migrations.AddConstraint(
            model_name="bulkoperation",
            constraint=is_member("bulk_verb_known", "verb", ["REPLAY", "DISMISS", "CANCEL", "RESOLVE", "RUN_NOW"]),
        ),
    ]
