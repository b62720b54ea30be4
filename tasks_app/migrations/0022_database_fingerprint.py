from django.db import migrations

from tasks_app.fields import LongTextField


class Migration(migrations.Migration):
    dependencies = [("tasks_app", "0021_standing_cancels")]

    operations = [
        migrations.AddField(
            model_name="databaseidentity",
            name="fingerprint",
            field=LongTextField(db_comment="JSON: where nodes have used the database, to detect a copy", null=True),
        )
    ]
