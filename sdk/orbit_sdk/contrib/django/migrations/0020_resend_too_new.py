"""Makes the entries and commands pending again that a relay before 1.10.0 refused only because they were too new.

Each row keeps its ID, its due time and its place in its sequence, so relays send it in its original order.
"""

from typing import Any

from django.apps.registry import Apps
from django.db import migrations
from django.db.backends.base.schema import BaseDatabaseSchemaEditor
from django.db.models import Q, QuerySet

UNKNOWN_FIELD = Q(error_code="INVALID_ARGUMENT", error_message__contains="is not a known field")
UNKNOWN_PATH = Q(error_code="NOT_FOUND", error_message__contains="no such path")
# 1.8.0 takes the payload of a tree's cancel for its reason.
UNKNOWN_TREE = Q(error_code="INVALID_ARGUMENT", error_message__contains="reason: must be a string")
# Only a schedule's latest change has this mark. Sending any other again would undo a later one.
LATEST_CHANGE = Q(payload__startswith='{"latest": true, ')


def resend(apps: Apps, schema_editor: BaseDatabaseSchemaEditor) -> None:
    alias = schema_editor.connection.alias
    entries = apps.get_model("orbit_outbox", "OutboxEntry").objects.using(alias)
    commands = apps.get_model("orbit_outbox", "OutboxCommand").objects.using(alias)
    commands = commands.filter(UNKNOWN_FIELD | UNKNOWN_PATH | UNKNOWN_TREE)
    # A newer debounced call can supersede an entry only if that has no attempts.
    _reopen(entries.filter(UNKNOWN_FIELD), state="PENDING", attempts=0)
    _reopen(commands.exclude(action="SCHEDULE"), state="PENDING")
    _reopen(commands.filter(LATEST_CHANGE, action="SCHEDULE"), state="DEFERRED")


def _reopen(rows: QuerySet[Any], **changes: object) -> None:
    """Change the refused rows one by one, so that this cannot deadlock with a transaction that cancels several."""
    refused = rows.filter(state="REFUSED")
    for row_id in sorted(refused.values_list("id", flat=True)):
        refused.filter(id=row_id).update(error_code="TOO_OLD", **changes)


class Migration(migrations.Migration):
    atomic = False

    dependencies = [("orbit_outbox", "0019_reported_refusals")]

    operations = [migrations.RunPython(resend, migrations.RunPython.noop, hints={"model_name": "outboxentry"})]
