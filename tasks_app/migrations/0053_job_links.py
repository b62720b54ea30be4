"""Adds what a cancel needs to stop one whole job and no other. No table is copied."""

from django.db import migrations, models

import tasks_app.fields


class Migration(migrations.Migration):
    dependencies = [
        ("tasks_app", "0052_tag_indexes"),
    ]

    operations = [
        migrations.CreateModel(
            name="Merge",
            fields=[
                (
                    "merge_id",
                    tasks_app.fields.IdField(
                        db_comment="the task of the first call", primary_key=True, serialize=False
                    ),
                ),
                (
                    "task_id",
                    tasks_app.fields.IdField(db_comment="the task that does the work; a debounced call replaces it"),
                ),
            ],
            options={
                "db_table": "orbit_merge",
                "default_permissions": (),
            },
        ),
        migrations.CreateModel(
            name="PrunedChildren",
            fields=[
                (
                    "parent_id",
                    tasks_app.fields.IdField(
                        db_comment="the task that submitted them", primary_key=True, serialize=False
                    ),
                ),
                ("succeeded", models.BigIntegerField(db_comment="the number that succeeded")),
                ("failed", models.BigIntegerField(db_comment="the number that failed, expired or were canceled")),
            ],
            options={
                "db_table": "orbit_pruned_children",
                "default_permissions": (),
            },
        ),
        migrations.AddField(
            model_name="child",
            name="is_undo",
            field=models.BooleanField(
                db_comment="it undoes the work of its canceled parent; NULL: it does not", null=True
            ),
        ),
        migrations.CreateModel(
            name="Descendant",
            fields=[
                (
                    "task_id",
                    tasks_app.fields.IdField(
                        db_comment="the task whose parent was deleted", primary_key=True, serialize=False
                    ),
                ),
                ("ancestor_id", tasks_app.fields.IdField(db_comment="its nearest ancestor that still exists")),
            ],
            options={
                "db_table": "orbit_descendant",
                "default_permissions": (),
                "indexes": [models.Index(fields=["ancestor_id", "task_id"], name="descendant_of_ancestor")],
            },
        ),
        migrations.CreateModel(
            name="MergedCall",
            fields=[
                (
                    "row_id",
                    tasks_app.fields.IdField(
                        db_comment="32 hex digits, time-ordered", primary_key=True, serialize=False
                    ),
                ),
                ("merge_id", tasks_app.fields.IdField(db_comment="the merge")),
                ("namespace_id", tasks_app.fields.IdField(db_comment="the task's namespace")),
                (
                    "call_id",
                    tasks_app.fields.IdField(
                        db_comment="the task that the call created, or the reference of a call that joined a task"
                    ),
                ),
                (
                    "tag",
                    tasks_app.fields.ExactTextField(db_comment="one of the call's tags", max_length=128, null=True),
                ),
                ("is_withdrawn", models.BooleanField(db_comment="a cancel has reached the call", db_default=False)),
            ],
            options={
                "db_table": "orbit_merged_call",
                "default_permissions": (),
                "indexes": [
                    models.Index(fields=["merge_id", "is_withdrawn"], name="call_of_merge"),
                    models.Index(fields=["call_id"], name="merged_call_by_id"),
                    models.Index(fields=["namespace_id", "tag"], name="merged_call_with_tag"),
                ],
            },
        ),
    ]
