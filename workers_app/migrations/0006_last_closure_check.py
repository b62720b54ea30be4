"""A session's last close has both a time and a code."""

from django.db import migrations, models

from tasks_app.migrations._online_checks import AddCheckOnline
from tasks_app.models.constraints import exactly_when


class Migration(migrations.Migration):
    atomic = False

    dependencies = [("workers_app", "0005_last_closure")]

    operations = [
        AddCheckOnline(
            "workersession",
            exactly_when(
                "worker_session_closed_at_iff_close_code", "closed_at", condition=models.Q(close_code__isnull=False)
            ),
        ),
    ]
