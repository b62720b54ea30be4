from django.apps.registry import Apps
from django.db import migrations
from django.db.backends.base.schema import BaseDatabaseSchemaEditor
from django.db.models import F, Q

from tasks_app.fields import ExactTextField, InstantField
from tasks_app.models.constraints import check


def undelete(apps: Apps, schema_editor: BaseDatabaseSchemaEditor) -> None:
    """Without the columns, a deleted queue would stay full, and a deleted plan would lose its name."""
    alias = schema_editor.connection.alias
    queues, plans = (apps.get_model("tasks_app", model).objects.using(alias) for model in ("Queue", "Plan"))
    queues.exclude(deleted_at=None).update(deleted_at=None, max_unfinished=None)
    for plan in plans.exclude(deleted_at=None).order_by("-deleted_at"):
        name = plan.deleted_name
        if plans.filter(namespace_id=plan.namespace_id, name=name).exists():
            name = f"{name[:95]}-{plan.pk}"  # A name has at most 128 characters.
        # A removed plan does not fire either, and must run again if its program returns.
        plans.filter(pk=plan.pk).update(name=name, paused=not plan.removed, deleted_at=None, deleted_name=None)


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
        migrations.RunPython(migrations.RunPython.noop, undelete),
    ]
