"""Stores a notification when a download's status changes, and sends it to a webhook after the commit.

A notification is stored in the transaction of the change, so a crash loses nothing, and a slow receiver blocks no
request.

The notifications of one gid have rising ids, and each is posted only after its predecessor is delivered.
"""

import json
from collections.abc import Collection, Sequence, Set

from django.conf import settings
from django.db.models import F, QuerySet

from lifecycle_app import limits, telemetry, wakeups
from lifecycle_app.models import Notification, OperationIntent
from tasks_app import ids
from tasks_app.databases import crash_points
from tasks_app.databases.index_hints import Opaque, using_index
from tasks_app.databases.transactions import Tx, run_transaction
from tasks_app.instants import US_PER_MS, format_rfc3339, to_datetime
from tasks_app.outbound import call_once

# While one process sends a notification, other processes skip it for at least this long.
_SENDING_MS = 4 * limits.NOTIFY_TIMEOUT_MS
_ANSWER_BYTES_MAX = 4096


def add(tx: Tx, changes: Sequence[tuple[OperationIntent, str]], *, unchanged_gids: Set[int] = frozenset()) -> None:
    """Stores a notification for each change of status, in order. The intents belong to one namespace.

    `unchanged_gids` are the gids whose changes cancel out, as when a node reports COMPRESSING and then COMPLETE for a
    complete download. If both statuses were announced before, the report is a repeat, and nothing is stored.
    """
    if not changes:
        return
    announced, newest_ids = _history([intent for intent, _status in changes])
    gids_with_news = {intent.gid for intent, status in changes if (intent.operation_id, status) not in announced}
    now = to_datetime(tx.now_us)
    is_posted = settings.ORBIT.notify_url is not None
    to_store = []
    for intent, status in changes:
        is_repeated_report = intent.gid in unchanged_gids and intent.gid not in gids_with_news
        if is_repeated_report:
            continue
        newest_ids[intent.gid] = _id_after(newest_ids.get(intent.gid), tx.now_us)
        notification = Notification(
            notification_id=newest_ids[intent.gid],
            namespace_id=intent.namespace_id,
            gid=intent.gid,
            operation_id=intent.operation_id,
            status=status,
            next_attempt_at=now if is_posted else None,
            created_at=now,
        )
        to_store.append(notification)
    Notification.objects.bulk_create(to_store, batch_size=limits.ROWS_PER_STATEMENT)
    tx.after_commit(wakeups.NOTIFY.set)


def _history(intents: Sequence[OperationIntent]) -> tuple[set[tuple[str, str]], dict[int, str]]:
    """Returns the (operation id, status) pairs that were announced for these gids, and each gid's newest id."""
    announced: set[tuple[str, str]] = set()
    newest_ids: dict[int, str] = {}
    # The intents are locked, so no other transaction adds notifications for them.
    for batch in limits.batches(sorted({intent.gid for intent in intents})):
        rows = of_gids(intents[0].namespace_id, batch)
        for notification_id, gid, operation_id, status in rows.values_list("pk", "gid", "operation_id", "status"):
            announced.add((operation_id, status))
            newest_ids[gid] = max(notification_id, newest_ids.get(gid, ""))
    return announced, newest_ids


def _id_after(previous: str | None, now_us: int) -> str:
    """Returns an id that sorts after `previous`. One made from `now_us` may not, because the clock was read before the
    wait for the lock.
    """
    new_id = ids.new_id(now_us)
    if previous is None or new_id > previous:
        return new_id
    return f"{int(previous, 16) + 1:032x}"


def of_gids(namespace_id: str, gids: Collection[int | str]) -> QuerySet[Notification]:
    """Selects the notifications of these downloads, without reading those of the namespace's others."""
    return _in_any_namespace(gids).filter(namespace_id=Opaque(namespace_id))


def _in_any_namespace(gids: Collection[int | str]) -> QuerySet[Notification]:
    return using_index(Notification.objects.filter(gid__in=gids), "notification_of_gid")


def send_due() -> None:
    url = settings.ORBIT.notify_url
    while url is not None and (due := take_due()):
        for notification in due:
            _send(notification, url)


def take_due() -> list[Notification]:
    """Returns a batch of due notifications, and postpones their next attempt so that other processes skip them."""

    def run(tx: Tx) -> list[Notification]:
        rows = Notification.objects.filter(next_attempt_at__lte=tx.now_us).order_by("next_attempt_at")
        batch = list(rows.select_for_update(skip_locked=True)[: limits.NOTIFY_BATCH])
        batch = _postpone_successors(tx, batch)
        Notification.objects.filter(pk__in=[row.pk for row in batch]).update(
            attempts=F("attempts") + 1, next_attempt_at=tx.now_us + _SENDING_MS * US_PER_MS
        )
        return batch

    due = run_transaction(run)
    if due:
        crash_points.point("lifecycle.notify.taken")
    return due


def _postpone_successors(tx: Tx, due: list[Notification]) -> list[Notification]:
    """Postpones the notifications that have an undelivered predecessor, and returns the others."""
    first_ids: dict[tuple[str, int], str] = {}
    undelivered = _in_any_namespace({row.gid for row in due}).filter(next_attempt_at__isnull=False)
    for notification_id, namespace_id, gid in sorted(undelivered.values_list("pk", "namespace_id", "gid")):
        first_ids.setdefault((namespace_id, gid), notification_id)
    successors = {row.pk for row in due if row.pk != first_ids[row.namespace_id, row.gid]}
    # `_record_delivery` makes a successor due as soon as its predecessor is delivered. This time is the fallback for a
    # predecessor whose delivery is recorded while this transaction is open.
    later = tx.now_us + limits.NOTIFY_BACKOFF_MS_MAX * US_PER_MS
    postponed_count = Notification.objects.filter(pk__in=successors).update(next_attempt_at=later)
    if postponed_count:
        # If the whole batch was postponed, `send_due` stops although more may be due. This makes it run again.
        tx.after_commit(wakeups.NOTIFY.set)
    return [row for row in due if row.pk not in successors]


def document(notification: Notification) -> dict[str, object]:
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
    if answer.is_success:
        run_transaction(lambda tx: _record_delivery(tx, due))
    else:  # `due` was read before this attempt was counted
        wait_ms = max(backoff_ms(due.attempts + 1), answer.retry_after_ms)
        row = Notification.objects.filter(pk=due.pk, delivered_at__isnull=True)
        run_transaction(lambda tx: row.update(next_attempt_at=tx.now_us + wait_ms * US_PER_MS))
    crash_points.point("lifecycle.notify.recorded")
    telemetry.NOTIFICATIONS.labels(result="RECEIVED" if answer.is_success else "FAILED").inc()


def _record_delivery(tx: Tx, sent: Notification) -> None:
    Notification.objects.filter(pk=sent.pk, delivered_at__isnull=True).update(
        delivered_at=tx.now_us, next_attempt_at=None
    )
    undelivered = of_gids(sent.namespace_id, [sent.gid]).filter(next_attempt_at__isnull=False)
    if successor_id := min(undelivered.values_list("pk", flat=True), default=None):
        # A successor that has been tried keeps its time, because it is being sent or is waiting for a retry.
        Notification.objects.filter(pk=successor_id, attempts=0).update(next_attempt_at=tx.now_us)


def backoff_ms(attempts: int) -> int:
    return min(limits.NOTIFY_BACKOFF_MS_MAX, limits.NOTIFY_BACKOFF_MS_MIN * 2 ** min(attempts - 1, 20))
