"""Moves the facts that releases before 2.0 encoded in other columns into their own. It can be repeated."""

from datetime import timedelta
from typing import Any

from django.apps.registry import Apps
from django.db import migrations
from django.db.backends.base.schema import BaseDatabaseSchemaEditor
from django.db.models import F, QuerySet

BATCH_ROWS = 500


def move(apps: Apps, schema_editor: BaseDatabaseSchemaEditor) -> None:
    alias = schema_editor.connection.alias
    refused = apps.get_model("orbit_outbox", "OutboxEntry").objects.using(alias).filter(state="REFUSED")
    canceled = refused.filter(superseded_by=None, canceled_at=None)
    # A cancel in progress becomes a tombstone to send.
    in_progress = canceled.filter(error_code="CANCELING")
    _update(in_progress, state="PENDING", canceled_at=F("updated_at"), error_code="", error_message="")
    _update(canceled.filter(error_code__in=["CANCELED", "CANCEL_REFUSED"]), canceled_at=F("updated_at"))
    # Only 1.10.0 gives a superseded entry the lowest hash, by which pruning finds it.
    _update(refused.filter(superseded_by__isnull=False, fairness_hash__gt=-1), fairness_hash=-1)

    commands = apps.get_model("orbit_outbox", "OutboxCommand").objects.using(alias)
    deferred = commands.filter(state="PENDING", error_code="DEFERRED")
    _update(deferred, is_deferred=True, error_code="", next_attempt_at=F("next_attempt_at") - timedelta(microseconds=1))
    # The error code of such a change was a relay's claim.
    changes = commands.filter(state="DEFERRED", action="SCHEDULE")
    _update(changes, state="PENDING", error_code="", next_attempt_at=F("created_at"))


def _update(rows: QuerySet[Any], **changes: object) -> None:
    """Change the rows in short transactions, because the project's web processes keep running."""
    ids = sorted(rows.values_list("id", flat=True))
    for start in range(0, len(ids), BATCH_ROWS):
        rows.filter(id__in=ids[start : start + BATCH_ROWS]).update(**changes)


class Migration(migrations.Migration):
    atomic = False

    dependencies = [("orbit_outbox", "0022_command_kinds")]

    operations = [migrations.RunPython(move, migrations.RunPython.noop, hints={"model_name": "outboxentry"})]
