"""Stores notifications in the transaction that they report on, and sends them to a webhook afterwards.

A crash between commit and sending loses nothing, and a slow receiver blocks no request. Every delivery of a
notification has the same id. There is one per generation and status, so a repeated report sends no duplicate.
"""

import json
from collections.abc import Sequence

from django.conf import settings
from django.db.models import F

from lifecycle_app import limits, telemetry, wakeups
from lifecycle_app.models import Notification, OperationIntent
from tasks_app import ids
from tasks_app.databases import crash_points
from tasks_app.databases.transactions import Tx, run_transaction
from tasks_app.instants import US_PER_MS, format_rfc3339, to_datetime
from tasks_app.outbound.http_call import call_once

# While one process sends a notification, other processes skip it for at least this long.
_SENDING_MS = 4 * limits.NOTIFY_TIMEOUT_MS
_ANSWER_BYTES_MAX = 4096


def add(tx: Tx, changes: Sequence[tuple[OperationIntent, str]]) -> None:
    """Puts a notification for each new status into the outbox, unless the generation has one for it already."""
    wanted = {(intent.operation_id, str(status)): intent for intent, status in changes}
    for batch in limits.batches(sorted({operation_id for operation_id, _ in wanted})):
        # The intents are locked, so no other transaction adds notifications for them.
        for known in Notification.objects.filter(operation_id__in=batch).values_list("operation_id", "status"):
            wanted.pop(known, None)
    if not wanted:
        return
    now = to_datetime(tx.now_us)
    outbox = [
        Notification(
            notification_id=ids.new_id(tx.now_us),
            namespace_id=intent.namespace_id,
            gid=intent.gid,
            operation_id=operation_id,
            status=status,
            next_attempt_at=now if settings.ORBIT.notify_url is not None else None,
            created_at=now,
        )
        for (operation_id, status), intent in wanted.items()
    ]
    Notification.objects.bulk_create(outbox, batch_size=limits.ROWS_PER_STATEMENT)
    tx.after_commit(wakeups.NOTIFY.set)


def send_due() -> None:
    """Sends every notification that is due."""
    url = settings.ORBIT.notify_url
    while url is not None and (due := take_due()):
        for notification in due:
            _send(notification, url)


def take_due() -> list[Notification]:
    """Claims the due notifications, so that no other process sends them for a while."""

    def run(tx: Tx) -> list[Notification]:
        rows = Notification.objects.filter(next_attempt_at__lte=tx.now_us).order_by("next_attempt_at")
        taken = list(rows.select_for_update(skip_locked=True)[: limits.NOTIFY_BATCH])
        Notification.objects.filter(pk__in=[row.pk for row in taken]).update(
            attempts=F("attempts") + 1, next_attempt_at=tx.now_us + _SENDING_MS * US_PER_MS
        )
        return taken

    due = run_transaction(run)
    if due:
        crash_points.point("lifecycle.notify.taken")
    return due


def document(notification: Notification) -> dict[str, object]:
    """Returns what the webhook and subscribers receive."""
    return {
        "id": notification.notification_id,
        "namespace_id": notification.namespace_id,
        "gid": notification.gid,
        "operation_id": notification.operation_id,
        "status": notification.status,
        "created_at": format_rfc3339(notification.created_at),
    }


def _send(due: Notification, url: str) -> None:
    content, timeout_ms = json.dumps(document(due)).encode(), limits.NOTIFY_TIMEOUT_MS
    answer = call_once("POST", url, timeout_ms=timeout_ms, body_bytes_max=_ANSWER_BYTES_MAX, content=content)
    crash_points.point("lifecycle.notify.sent")
    row = Notification.objects.filter(pk=due.pk, delivered_at__isnull=True)
    if answer.is_success:
        run_transaction(lambda tx: row.update(delivered_at=tx.now_us, next_attempt_at=None))
    else:  # `due` was read before this attempt was counted
        wait_ms = max(backoff_ms(due.attempts + 1), answer.retry_after_ms)
        run_transaction(lambda tx: row.update(next_attempt_at=tx.now_us + wait_ms * US_PER_MS))
    crash_points.point("lifecycle.notify.recorded")
    telemetry.NOTIFICATIONS.labels(result="RECEIVED" if answer.is_success else "FAILED").inc()


def backoff_ms(attempts: int) -> int:
    """How long to wait after the `attempts`-th failure: doubling, up to five minutes."""
    return min(limits.NOTIFY_BACKOFF_MS_MAX, limits.NOTIFY_BACKOFF_MS_MIN * 2 ** min(attempts - 1, 20))
