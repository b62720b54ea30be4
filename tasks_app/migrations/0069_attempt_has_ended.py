from django.db import migrations, models

from tasks_app.databases.column_comments import AlterColumnComments


class Migration(migrations.Migration):
    dependencies = [("tasks_app", "0068_end_placeholders")]

    operations = [
        migrations.AddField(
            "attempt",
            "has_ended",
            models.BooleanField(
                db_comment="true if its worker has reported an end without an outcome, otherwise NULL", null=True
            ),
        ),
        AlterColumnComments({"attempt": {"runs_until": "a lost attempt counts as running until then"}}),
    ]
