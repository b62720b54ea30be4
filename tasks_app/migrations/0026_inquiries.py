import django.db.models.deletion
from django.db import migrations, models

import tasks_app.fields


class Migration(migrations.Migration):
    dependencies = [
        ("tasks_app", "0025_task_origin"),
    ]

    operations = [
        migrations.AddField(
            model_name="attempt",
            name="is_atomic",
            field=models.BooleanField(db_comment="its work commits with a completion record", db_default=False),
        ),
        migrations.AddField(
            model_name="attempt",
            name="reconcile_after_ms",
            field=models.BigIntegerField(db_comment="waiting time of an inquiry; NULL: no inquiry", null=True),
        ),
        migrations.AddField(
            model_name="step",
            name="reconcile_after_ms",
            field=models.BigIntegerField(db_comment="waiting time of an inquiry; NULL: no inquiry", null=True),
        ),
        migrations.AddField(
            model_name="step",
            name="reconcile_call",
            field=tasks_app.fields.LongTextField(
                db_comment="OPEN: JSON that tells a worker how to answer the inquiry", null=True
            ),
        ),
        migrations.CreateModel(
            name="Inquiry",
            fields=[
                (
                    "task",
                    models.OneToOneField(
                        db_comment="which task",
                        db_constraint=False,
                        on_delete=django.db.models.deletion.DO_NOTHING,
                        primary_key=True,
                        serialize=False,
                        to="tasks_app.task",
                    ),
                ),
                ("queue_id", tasks_app.fields.IdField(db_comment="the task's")),
                ("handler_ref", models.BigIntegerField(db_comment="the task's")),
                ("kind", tasks_app.fields.AsciiField(db_comment="see states.py", max_length=8)),
                (
                    "step",
                    tasks_app.fields.ExactTextField(
                        db_comment="STEP: the name of the open step", max_length=128, null=True
                    ),
                ),
                (
                    "ending",
                    tasks_app.fields.AsciiField(
                        db_comment="ATOMIC: the task's final state if nothing was committed", max_length=9, null=True
                    ),
                ),
                ("after_ms", models.BigIntegerField(db_comment="how long a request of the attempt may take to arrive")),
                ("opened_at", tasks_app.fields.InstantField(db_comment="when the task became UNKNOWN")),
                ("heard_at", tasks_app.fields.InstantField(db_comment="the attempt's last message, or opened_at")),
                (
                    "runs_until",
                    tasks_app.fields.InstantField(db_comment="until then, the attempt counts as still running"),
                ),
                (
                    "due_at",
                    tasks_app.fields.InstantField(
                        db_comment="when to ask next; NULL: closed or left to an operator", null=True
                    ),
                ),
                ("asks", models.IntegerField(db_comment="how often a worker was asked")),
                (
                    "asked_at",
                    tasks_app.fields.InstantField(
                        db_comment="when a worker was last asked; NULL: never, or closed", null=True
                    ),
                ),
                (
                    "finding",
                    tasks_app.fields.AsciiField(db_comment="last answer without a decision", max_length=9, null=True),
                ),
                (
                    "message",
                    tasks_app.fields.LongTextField(db_comment="the error that came with that answer", null=True),
                ),
                ("answered_at", tasks_app.fields.InstantField(db_comment="when that answer came", null=True)),
                (
                    "retries",
                    tasks_app.fields.LongTextField(
                        db_comment="JSON: restarts by step name; the empty name is the task", default="{}"
                    ),
                ),
            ],
            options={
                "db_table": "orbit_inquiry",
                "default_permissions": (),
                "indexes": [models.Index(fields=["due_at", "queue_id", "handler_ref", "kind"], name="inquiry_to_ask")],
                "constraints": [
                    models.CheckConstraint(
                        condition=models.Q(("kind__in", ["TASK", "STEP", "ATOMIC", "RESTORED"])),
                        name="inquiry_kind_known",
                    ),
                    models.CheckConstraint(condition=models.Q(("after_ms__gte", 0)), name="inquiry_after_not_negative"),
                    models.CheckConstraint(
                        condition=models.Q(
                            models.Q(("step__isnull", False), ("kind", "STEP")),
                            models.Q(
                                models.Q(("step__isnull", False), _negated=True),
                                models.Q(("kind", "STEP"), _negated=True),
                            ),
                            _connector="OR",
                        ),
                        name="inquiry_step_iff_about_step",
                    ),
                    models.CheckConstraint(
                        condition=models.Q(
                            models.Q(("answered_at__isnull", False), ("finding__isnull", False)),
                            models.Q(
                                models.Q(("answered_at__isnull", False), _negated=True),
                                models.Q(("finding__isnull", False), _negated=True),
                            ),
                            _connector="OR",
                        ),
                        name="inquiry_finding_has_time",
                    ),
                ],
            },
        ),
    ]
