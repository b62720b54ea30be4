"""Lets a debounced task wait for an earlier one with its key. No table is copied."""

from django.db import migrations, models

from tasks_app.fields import IdField


class Migration(migrations.Migration):
    dependencies = [
        ("tasks_app", "0056_attempt_stopped_at"),
    ]

    operations = [
        migrations.AddField(
            model_name="task",
            name="follows_id",
            field=IdField(
                db_comment="the started task with its debounce key that must end before it starts", null=True
            ),
        ),
        migrations.AddField(
            model_name="task",
            name="is_debounced",
            field=models.BooleanField(db_comment="true if it was submitted with debounce, otherwise NULL", null=True),
        ),
    ]
