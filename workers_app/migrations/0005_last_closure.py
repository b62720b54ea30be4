"""A session records why a server last closed its connection."""

from django.db import migrations, models

from tasks_app.fields import ExactTextField, InstantField


class Migration(migrations.Migration):
    dependencies = [("workers_app", "0004_plain_comments")]

    operations = [
        migrations.AddField(
            "workersession",
            "closed_at",
            InstantField(null=True, db_comment="when a server last closed a connection; kept after a reconnect"),
        ),
        migrations.AddField(
            "workersession",
            "close_code",
            models.SmallIntegerField(null=True, db_comment="the WebSocket code of that close"),
        ),
        migrations.AddField(
            "workersession",
            "close_reason",
            ExactTextField(max_length=255, null=True, db_comment="the reason for that close"),
        ),
    ]
