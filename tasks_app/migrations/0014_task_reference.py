from django.db import migrations
from django.db.models import Index

from tasks_app.fields import IdField


class Migration(migrations.Migration):
    dependencies = [("tasks_app", "0013_webhooks")]

    operations = [
        migrations.AddField(
            model_name="task",
            name="reference",
            field=IdField(db_comment="second ID: the first 32 hex digits of the idempotency key's SHA-256", null=True),
        ),
        migrations.AddIndex(
            model_name="task", index=Index(fields=["reference", "namespace"], name="task_by_reference")
        ),
    ]
