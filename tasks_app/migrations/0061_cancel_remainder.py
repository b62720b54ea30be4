from django.db import migrations, models

import tasks_app.fields


class Migration(migrations.Migration):
    dependencies = [
        ("tasks_app", "0060_bulk_parts"),
    ]

    operations = [
        migrations.CreateModel(
            name="CancelRemainder",
            fields=[
                (
                    "remainder_id",
                    tasks_app.fields.IdField(
                        db_comment="32 hex digits, time-ordered", primary_key=True, serialize=False
                    ),
                ),
                ("root_id", tasks_app.fields.IdField(db_comment="the task whose tree is being canceled")),
                (
                    "follows_replays",
                    models.BooleanField(db_comment="whether the cancel covers the replays of descendants"),
                ),
                ("task_ids", tasks_app.fields.LongTextField(db_comment="JSON list of the descendants' IDs")),
            ],
            options={
                "db_table": "orbit_cancel_remainder",
                "default_permissions": (),
                "indexes": [
                    models.Index(fields=["root_id", "follows_replays", "remainder_id"], name="remainder_of_root")
                ],
            },
        ),
    ]
