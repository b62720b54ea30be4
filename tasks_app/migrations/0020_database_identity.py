from django.db import migrations, models

from tasks_app.fields import IdField


class Migration(migrations.Migration):
    dependencies = [("tasks_app", "0019_bursts")]

    operations = [
        migrations.CreateModel(
            name="DatabaseIdentity",
            fields=[
                ("identity_id", models.SmallIntegerField(db_comment="always 1", primary_key=True, serialize=False)),
                ("database_id", IdField(db_comment="random; chosen by the first node that a project runs")),
            ],
            options={"db_table": "orbit_database_identity", "default_permissions": ()},
        )
    ]
