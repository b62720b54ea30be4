from django.db import migrations
from django.db.models import F, Q

from tasks_app.fields import ExactTextField, InstantField
from tasks_app.models.constraints import check


class Migration(migrations.Migration):
    dependencies = [("tasks_app", "0035_short_history")]

    operations = [
        migrations.AddField(
            model_name="plan",
            name="deleted_at",
            field=InstantField(null=True, db_comment="when it was deleted; the row stays for its history"),
        ),
        migrations.AddField(
            model_name="plan",
            name="deleted_name",
            field=ExactTextField(max_length=128, null=True, db_comment="its name before it was deleted"),
        ),
        migrations.AddConstraint(
            model_name="plan",
            constraint=check(
                "plan_deleted_fires_nothing",
                Q(deleted_at__isnull=True)
                | (Q(paused=True) & (Q(last_fired_at__isnull=True) | Q(last_fired_at__lte=F("deleted_at")))),
            ),
        ),
        migrations.AddField(
            model_name="queue",
            name="deleted_at",
            field=InstantField(null=True, db_comment="when it was deleted; the row stays for its history"),
        ),
        migrations.AddConstraint(
            model_name="queue",
            constraint=check(
                "queue_deleted_accepts_nothing",
                Q(deleted_at__isnull=True) | Q(unfinished=0, max_unfinished=0, max_unfinished__isnull=False),
            ),
        ),
    ]
