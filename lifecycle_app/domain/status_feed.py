"""Reads a namespace's event feed together with the status changes of its operations.

A notification gets its position as an event does, after its commit and from the same counter. One cursor covers both.
"""

from collections.abc import Sequence
from functools import partial
from operator import attrgetter

from django.db.models import QuerySet

from lifecycle_app.models import Notification
from tasks_app.databases.index_hints import using_index
from tasks_app.databases.transactions import Tx, run_transaction
from tasks_app.domain.tasks import event_feed
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.models import Event, EventHead


def read_feed(principal: Principal, *, after: int, limit: int) -> tuple[Sequence[Event | Notification], int]:
    """Returns up to `limit` entries after position `after`, and the position to continue after."""
    if has_unsequenced(principal.namespace_id):
        run_transaction(partial(_sequence, principal.namespace_id, limit))
    events, end = event_feed.read_feed(principal, after=after, limit=limit)
    # Positions commit in order, so every notification up to `end` is visible by now.
    changes = _in_order(principal.namespace_id).filter(position__gt=after, position__lte=end)[:limit]
    entries: list[Event | Notification] = [*events, *changes]
    entries.sort(key=attrgetter("position"))
    if len(entries) >= limit:
        end = entries[limit - 1].position or end
    return entries[:limit], end


def has_unsequenced(namespace_id: str) -> bool:
    """Whether a committed notification has no position yet. Takes no lock."""
    return _in_order(namespace_id).filter(position=None).exists()


def _sequence(namespace_id: str, limit: int, tx: Tx) -> None:
    head = EventHead.objects.select_for_update().get(namespace_id=namespace_id)
    oldest = list(_in_order(namespace_id).filter(position=None).only("pk")[:limit])
    for notification in oldest:
        head.position += 1
        notification.position = head.position
    Notification.objects.bulk_update(oldest, ["position"])
    head.save(update_fields=["position"])


def _in_order(namespace_id: str) -> QuerySet[Notification]:
    rows = Notification.objects.filter(namespace_id=namespace_id)
    return using_index(rows, "notification_in_feed").order_by("position", "pk")
