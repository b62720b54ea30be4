"""Lets schedules follow their tasks' options, lifts their default limit, and records what is pruned from the feed."""

from django.apps.registry import Apps
from django.db import migrations, models
from django.db.backends.base.schema import BaseDatabaseSchemaEditor

import tasks_app.fields

FORMER_DEFAULT = 1000


def lift_default_limit(apps: Apps, schema_editor: BaseDatabaseSchemaEditor) -> None:
    namespaces = apps.get_model("tasks_app", "Namespace").objects.using(schema_editor.connection.alias)
    namespaces.filter(max_plans=FORMER_DEFAULT).update(max_plans=None)


class Migration(migrations.Migration):
    dependencies = [
        ("tasks_app", "0054_continued_work"),
    ]

    operations = [
        migrations.AddField(
            model_name="plan",
            name="own_options",
            field=tasks_app.fields.LongTextField(
                db_comment="JSON: the options that do not follow its task's code; NULL: not known yet", null=True
            ),
        ),
        migrations.AddField(
            model_name="plan",
            name="refreshed_by",
            field=tasks_app.fields.IdField(
                db_comment="the worker that has compared its definition with the task's code", null=True
            ),
        ),
        migrations.AlterField(
            model_name="namespace",
            name="max_plans",
            field=models.IntegerField(db_comment="maximum number of unpaused plans; NULL: no limit", null=True),
        ),
        migrations.CreateModel(
            name="FeedPruning",
            fields=[
                ("id", models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")),
                ("kind", tasks_app.fields.AsciiField(db_comment="EVENT or OPERATION", max_length=9)),
                ("position", models.BigIntegerField(db_comment="the highest position that was deleted", default=0)),
                (
                    "sequenced_at",
                    tasks_app.fields.InstantField(
                        db_comment="time of the newest deleted entry that had a position", null=True
                    ),
                ),
                (
                    "unsequenced_at",
                    tasks_app.fields.InstantField(
                        db_comment="time of the newest deleted entry that had no position", null=True
                    ),
                ),
                (
                    "namespace",
                    tasks_app.fields.Reference(
                        db_comment="the namespace that the feed belongs to", to="tasks_app.namespace"
                    ),
                ),
            ],
            options={
                "db_table": "orbit_feed_pruning",
                "default_permissions": (),
                "constraints": [models.UniqueConstraint(fields=("namespace", "kind"), name="feed_pruning_unique")],
            },
        ),
        migrations.RunPython(lift_default_limit, migrations.RunPython.noop),
    ]
