from django.db import migrations, models

import tasks_app.fields


class Migration(migrations.Migration):
    dependencies = [
        ("tasks_app", "0053_job_links"),
    ]

    operations = [
        migrations.AddField(
            model_name="attempt",
            name="is_uncounted",
            field=models.BooleanField(
                db_comment="true if it was interrupted after a step and used up no retry, otherwise NULL", null=True
            ),
        ),
        migrations.AddField(
            model_name="task",
            name="first_task_id",
            field=tasks_app.fields.IdField(
                db_comment="for a replay that does not start over: the task that began its work", null=True
            ),
        ),
        migrations.AddField(
            model_name="task",
            name="is_corrected",
            field=models.BooleanField(
                db_comment="true if a replay since the first task has corrected its input, otherwise NULL", null=True
            ),
        ),
    ]
