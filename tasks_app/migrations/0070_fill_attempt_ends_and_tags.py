"""Moves two facts of 1.10.0 into fields of their own. No large table is copied."""

import json

from django.apps.registry import Apps
from django.db import migrations
from django.db.backends.base.schema import BaseDatabaseSchemaEditor
from django.db.models import Q

from tasks_app.migrations._online_checks import AddCheckOnline
from tasks_app.models.constraints import check

BATCH_ROWS = 5000


def mark_ends(apps: Apps, schema_editor: BaseDatabaseSchemaEditor) -> None:
    """The mark of an attempt that ended without an outcome was a `runs_until` that equals `started_at`."""
    attempts = apps.get_model("tasks_app", "Attempt").objects.using(schema_editor.connection.alias)
    times, after = attempts.order_by("pk").values_list("pk", "started_at", "runs_until"), ""
    while batch := list(times.filter(pk__gt=after)[:BATCH_ROWS]):
        ended = [attempt_id for attempt_id, started_at, runs_until in batch if runs_until == started_at]
        attempts.filter(pk__in=ended).update(has_ended=True, runs_until=None)
        after = batch[-1][0]


def split_tags(apps: Apps, schema_editor: BaseDatabaseSchemaEditor) -> None:
    """A standing cancel had its tag in a pair with its fairness key."""
    cancels = apps.get_model("tasks_app", "StandingCancel").objects.using(schema_editor.connection.alias)
    for cancel_id, text in list(cancels.values_list("pk", "criteria")):
        criteria = json.loads(text)
        if isinstance(criteria.get("fairness_key"), list):
            criteria["fairness_key"], criteria["tag"] = criteria["fairness_key"]
            cancels.filter(pk=cancel_id).update(criteria=json.dumps(criteria))


class Migration(migrations.Migration):
    atomic = False

    dependencies = [("tasks_app", "0069_attempt_has_ended")]

    operations = [
        migrations.RunPython(mark_ends, migrations.RunPython.noop),
        migrations.RunPython(split_tags, migrations.RunPython.noop),
        AddCheckOnline("attempt", check("attempt_has_ended_true_or_null", Q(has_ended=None) | Q(has_ended=True))),
    ]
