"""Lets an operation announce a status again, and announce its release."""

from django.db import migrations

from tasks_app.fields import AsciiField

STATUSES = [
    ("SUBMITTED", "Submitted"),
    ("DOWNLOADING", "Downloading"),
    ("WAITING_COMPRESSION", "Waiting for compression"),
    ("COMPRESSING", "Compressing"),
    ("COMPLETE", "Complete"),
    ("SUBMIT_UNKNOWN", "Submission unknown"),
    ("DELETE_PENDING", "Waiting for deletion"),
    ("DELETE_FAILED", "Deletion failed"),
    ("DELETED", "Deleted"),
    ("RELEASED", "Released"),
]


class Migration(migrations.Migration):
    dependencies = [("lifecycle_app", "0004_notification_indexes")]

    operations = [
        migrations.RemoveConstraint("notification", "notification_told_once"),
        migrations.RemoveConstraint("notification", "notification_status_known"),
        migrations.AlterField(
            "notification",
            "status",
            AsciiField(choices=STATUSES, db_comment="the status that it reports", max_length=19),
        ),
    ]
