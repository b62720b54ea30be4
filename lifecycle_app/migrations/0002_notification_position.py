"""Gives notifications a position in the event feed."""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("lifecycle_app", "0001_initial")]

    operations = [
        migrations.AddField(
            model_name="notification",
            name="position",
            field=models.BigIntegerField(db_comment="place in the namespace's feed, given after commit", null=True),
        ),
        migrations.AddIndex(
            model_name="notification",
            index=models.Index(fields=["namespace", "position", "notification_id"], name="notification_in_feed"),
        ),
    ]
