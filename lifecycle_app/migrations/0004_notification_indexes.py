"""Adds the indexes and the check that replace two constraints of notifications, while servers keep writing them."""

from django.db import migrations, models

from tasks_app.migrations._online_checks import AddCheckOnline
from tasks_app.migrations._online_indexes import AddIndexOnline
from tasks_app.models.constraints import is_member

STATUSES = [
    *("SUBMITTED", "DOWNLOADING", "WAITING_COMPRESSION", "COMPRESSING", "COMPLETE", "SUBMIT_UNKNOWN"),
    *("DELETE_PENDING", "DELETE_FAILED", "DELETED", "RELEASED"),
]


class Migration(migrations.Migration):
    atomic = False

    dependencies = [("lifecycle_app", "0003_plain_comments")]

    operations = [
        AddIndexOnline("notification", models.Index(fields=["gid", "namespace"], name="notification_of_gid")),
        AddIndexOnline("notification", models.Index(fields=["operation_id"], name="notification_of_operation")),
        AddCheckOnline("notification", is_member("notification_status_is_known", "status", STATUSES)),
    ]
