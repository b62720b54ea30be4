"""Reads a namespace's event feed together with the status changes of its downloads.

A `Notification` is stored without a position in the feed. The next reader *numbers* it from the namespace's counter,
which task events share, so one cursor covers both.

A reader's `Place` is the last position that it has read, and a time `since` before which it skips the history (0 skips
nothing). It numbers only the notifications from that time on, so older ones may remain without a position.
"""

from collections.abc import Sequence
from functools import partial
from operator import attrgetter

from django.db.models import QuerySet

from lifecycle_app.domain import notifications
from lifecycle_app.models import Notification
from tasks_app import ids
from tasks_app.databases.index_hints import using_index
from tasks_app.databases.transactions import Tx, run_transaction
from tasks_app.domain.queries import event_feed
from tasks_app.domain.queries.event_feed import Place
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.instants import to_datetime
from tasks_app.models import Event, EventHead


def read_feed(
    principal: Principal, *, after: int, limit: int, since: int = 0, with_events: bool = True
) -> tuple[Sequence[Event | Notification], int]:
    """Returns up to `limit` events and notifications after position `after`, and the position to continue from."""
    namespace_id = principal.namespace_id
    if has_unnumbered(namespace_id, since):
        run_transaction(partial(_assign_positions, namespace_id, since, limit))
    events: Sequence[Event] = ()
    if with_events:
        events, end = event_feed.read_feed(principal, after=after, limit=limit, since=since)
    else:
        end = max(after, event_feed.last_position(namespace_id))
    # Positions commit in order, so every notification up to `end` is visible by now.
    changes = _in_order(namespace_id).filter(position__gt=after, position__lte=end, created_at__gte=to_datetime(since))
    entries: list[Event | Notification] = [*events, *changes[:limit]]
    entries.sort(key=attrgetter("position"))
    if len(entries) >= limit:
        end = entries[limit - 1].position or end  # Every entry has a position, so `or` only narrows the type.
    return entries[:limit], end


def start_now(namespace_id: str) -> Place:
    """Returns the place of a reader that wants only what happens from now on."""
    # No transaction can still commit an entry from before this time.
    since = event_feed.committed_until()
    # Number what has already committed, so that it comes before the returned position.
    for _ in range(event_feed.ROUNDS_MAX):
        if not has_unnumbered(namespace_id, since):
            break
        run_transaction(partial(_assign_positions, namespace_id, since, event_feed.NUMBERING_BATCH))
    # An older notification without a position would get one after the returned place, so `since` must skip it.
    has_history = has_unnumbered(namespace_id)
    place = event_feed.start_now(namespace_id)
    return Place(place.position, since) if has_history else place


def start_at(namespace_id: str, at_us: int) -> Place:
    """Returns the place of a reader that wants the events and notifications from `at_us` on."""
    before_events = event_feed.rewound(start_now(namespace_id), Event.objects.all(), namespace_id, at_us)
    return event_feed.rewound(before_events, Notification.objects.all(), namespace_id, at_us)


def has_unnumbered(namespace_id: str, since: int = 0) -> bool:
    return _unnumbered(namespace_id, since).exists()


def has_changes_after(namespace_id: str, position: int) -> bool:
    return _in_order(namespace_id).filter(position__gt=position).exists()


def _assign_positions(namespace_id: str, since: int, limit: int, tx: Tx) -> None:
    head = EventHead.objects.select_for_update().get(namespace_id=namespace_id)
    oldest = list(_unnumbered(namespace_id, since).only("pk", "gid")[:limit])
    if since and oldest:  # Only a reader that skips history can have left out earlier notifications.
        oldest = _skipped_before(oldest, namespace_id) + oldest
    for notification in oldest:
        head.position += 1
        notification.position = head.position
    Notification.objects.bulk_update(oldest, ["position"])
    head.save(update_fields=["position"])


def _skipped_before(batch: Sequence[Notification], namespace_id: str) -> list[Notification]:
    """Returns the notifications of the batch's gids that are older than the batch and have no position.

    These are numbered first. Otherwise a reader of the whole history could see COMPLETE before DOWNLOADING.
    """
    of_gids = notifications.of_gids(namespace_id, {change.gid for change in batch})
    # Position and id are compared in Python. With those conditions in SQL, the database might choose the feed's index
    # instead of the gid's, and scan the namespace's whole history.
    all_changes = of_gids.only("pk", "position")
    skipped = [change for change in all_changes if change.position is None and change.pk < batch[0].pk]
    return sorted(skipped, key=attrgetter("pk"))


def _unnumbered(namespace_id: str, since: int) -> QuerySet[Notification]:
    return _in_order(namespace_id).filter(position=None, pk__gte=ids.id_floor(since))


def _in_order(namespace_id: str) -> QuerySet[Notification]:
    rows = Notification.objects.filter(namespace_id=namespace_id)
    return using_index(rows, "notification_in_feed").order_by("position", "pk")
