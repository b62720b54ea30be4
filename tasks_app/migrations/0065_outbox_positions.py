from django.db import migrations, models

from tasks_app.fields import IdField, InstantField


class Migration(migrations.Migration):
    dependencies = [
        ("tasks_app", "0064_endings"),
    ]

    operations = [
        migrations.AddField(
            model_name="burst",
            name="outbox_id",
            field=IdField(db_comment="the outbox of the latest call that came from one", null=True),
        ),
        migrations.AddField(
            model_name="burst",
            name="outbox_position",
            field=models.BigIntegerField(db_comment="the position of that call in its outbox", null=True),
        ),
        migrations.AddField(
            model_name="burst",
            name="written_at",
            field=InstantField(db_comment="when that call was written, by its project's clock", null=True),
        ),
        migrations.CreateModel(
            name="SchedulePosition",
            fields=[
                (
                    "schedule_id",
                    IdField(
                        db_comment="a hash of the namespace, the outbox and the schedule",
                        primary_key=True,
                        serialize=False,
                    ),
                ),
                ("outbox_id", IdField(db_comment="the outbox of the change")),
                ("outbox_position", models.BigIntegerField(db_comment="the position of the change in its outbox")),
                ("written_at", InstantField(db_comment="when the change was written, by its project's clock")),
                ("updated_at", InstantField(db_comment="when a change last arrived")),
            ],
            options={
                "db_table": "orbit_schedule_position",
                "default_permissions": (),
                "constraints": [
                    models.CheckConstraint(
                        condition=models.Q(("outbox_position__gte", 0)), name="schedule_position_not_negative"
                    )
                ],
            },
        ),
    ]
