from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("tasks_app", "0037_sensitive_tasks")]

    operations = [
        migrations.AddField(
            model_name="task",
            name="retry_on_request",
            field=models.BooleanField(null=True, db_comment="true: NEVER stands for ON_REQUEST; else NULL"),
        ),
    ]
