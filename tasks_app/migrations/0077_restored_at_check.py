from django.db import migrations
from django.db.models import F, Q

from tasks_app.migrations._online_checks import AddCheckOnline
from tasks_app.models.constraints import check


class Migration(migrations.Migration):
    atomic = False

    dependencies = [("tasks_app", "0076_stopped_workflows")]

    operations = [
        AddCheckOnline(
            "task",
            check(
                "task_restored_at_within_fencing_token",
                Q(restored_at=None) | Q(restored_at__gt=0, restored_at__lte=F("fencing_token")),
            ),
        )
    ]
