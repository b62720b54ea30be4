"""Lets a bulk cancel record the progress of its first pass."""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [
        ("tasks_app", "0048_sequence_tag_failure_checks"),
    ]

    operations = [
        migrations.AddField(
            model_name="bulkoperation",
            name="first_pass",
            field=models.IntegerField(
                db_comment="CANCEL: number of tasks that the first of its two passes has handled", db_default=0
            ),
        ),
    ]
