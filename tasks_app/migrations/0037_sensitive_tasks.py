from django.db import migrations, models

from tasks_app.fields import IdField, InstantField


class Migration(migrations.Migration):
    dependencies = [("tasks_app", "0036_deleted_queues_and_plans")]

    operations = [
        migrations.CreateModel(
            name="Erasure",
            fields=[
                ("task_id", IdField(db_comment="which task", primary_key=True, serialize=False)),
                ("due_at", InstantField(db_comment="when to check whether the payload is still needed")),
            ],
            options={"db_table": "orbit_erasure", "default_permissions": ()},
        ),
        migrations.AddIndex(model_name="erasure", index=models.Index(fields=["due_at"], name="erasure_due")),
        migrations.AddField(
            model_name="task",
            name="is_sensitive",
            field=models.BooleanField(null=True, db_comment="true: the payload is hidden and later erased; else NULL"),
        ),
        migrations.AddField(
            model_name="task",
            name="erased_at",
            field=InstantField(null=True, db_comment="when the sensitive payload was erased"),
        ),
    ]
