from django.db import migrations

from tasks_app.fields import LongTextField


class Migration(migrations.Migration):
    dependencies = [("tasks_app", "0032_task_expires_in")]

    operations = [
        migrations.AddField(
            model_name="namespace",
            name="outbox",
            field=LongTextField(
                db_comment="JSON: fingerprint of the Django project's outbox; empty: released", null=True
            ),
        ),
    ]
