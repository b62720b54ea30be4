"""Lets a watch keep sensitive payloads until a worker has enqueued the `on_settled` task."""

from django.db import migrations

import tasks_app.fields


class Migration(migrations.Migration):
    dependencies = [("tasks_app", "0071_burst_by_task")]

    operations = [
        migrations.AddField(
            model_name="failurewatch",
            name="settlements_expire_at",
            field=tasks_app.fields.InstantField(
                db_comment="when Orbit stops keeping payloads for on_settled", null=True
            ),
        ),
    ]
