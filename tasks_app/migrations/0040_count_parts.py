from django.db import migrations, models

import tasks_app.fields


class Migration(migrations.Migration):
    dependencies = [
        ("tasks_app", "0039_deploys"),
    ]

    operations = [
        migrations.AddField(
            model_name="queue",
            name="parts_folded_at",
            field=tasks_app.fields.InstantField(
                db_comment="when its count parts were last folded; NULL: it has none", null=True
            ),
        ),
        migrations.CreateModel(
            name="CountPart",
            fields=[
                ("part_ref", models.BigAutoField(db_comment="row number", primary_key=True, serialize=False)),
                (
                    "writer",
                    tasks_app.fields.AsciiField(
                        db_comment="a node's incarnation; empty: any other process", max_length=32
                    ),
                ),
                (
                    "unfinished",
                    models.BigIntegerField(db_comment="change in unfinished tasks; may be negative", default=0),
                ),
                (
                    "running",
                    models.BigIntegerField(
                        db_comment="change in reserved and running tasks; may be negative", default=0
                    ),
                ),
                (
                    "application",
                    tasks_app.fields.Reference(
                        db_comment="owner of the queue", db_index=True, to="tasks_app.application"
                    ),
                ),
                ("queue", tasks_app.fields.Reference(db_comment="whose tasks are counted", to="tasks_app.queue")),
            ],
            options={
                "db_table": "orbit_count_part",
                "default_permissions": (),
                "constraints": [models.UniqueConstraint(fields=("queue", "writer"), name="count_part_unique")],
            },
        ),
    ]
