"""Records what retention deletes from a namespace's feed, and finds out whether a reader has missed any of it.

Retention does not delete in the feed's order, so a position alone cannot show that. A new reader would pass the places
of entries that were deleted before it began. Each reader therefore has a time, `complete_from`, and has missed only the
deleted entries from after that time which it had not reached. A `complete_from` of 0 covers all entries.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable
from datetime import datetime
from typing import Final, NamedTuple

from django.db.models import Max, Q

from tasks_app.databases.index_hints import with_ids
from tasks_app.databases.transactions import database_now_us
from tasks_app.domain.queries.event_feed import Place
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.instants import US_PER_MS, from_datetime, to_datetime
from tasks_app.limits import MS_PER_DAY
from tasks_app.models import Event, FeedEntryKind, FeedPruning

_US_PER_DAY: Final = MS_PER_DAY * US_PER_MS


class DeletedEntry(NamedTuple):
    namespace_id: str
    queue_id: str  # empty for a kind of entry that belongs to no queue
    position: int | None
    created_at: datetime


def record_deleted_events(event_ids: Collection[str]) -> None:
    """Call this in the transaction that deletes the events, while they still exist."""
    rows = with_ids(Event, event_ids).values_list(*DeletedEntry._fields)
    record_deleted(FeedEntryKind.EVENT, map(DeletedEntry._make, rows))


def record_deleted(kind: FeedEntryKind, entries: Iterable[DeletedEntry]) -> None:
    """Call this in a transaction."""
    by_queue: dict[tuple[str, str], list[DeletedEntry]] = defaultdict(list)
    for entry in entries:
        by_queue[entry.namespace_id, entry.queue_id].append(entry)
    for (namespace_id, queue_id), deleted in sorted(by_queue.items()):
        row, _ = FeedPruning.objects.select_for_update().get_or_create(
            namespace_id=namespace_id, kind=kind, queue_id=queue_id
        )
        for entry in deleted:
            if entry.position is None:
                row.unsequenced_at = max(entry.created_at, row.unsequenced_at or entry.created_at)
            else:
                row.position = max(entry.position, row.position)
                row.sequenced_at = max(entry.created_at, row.sequenced_at or entry.created_at)
        row.save(update_fields=["position", "sequenced_at", "unsequenced_at"])


def has_missed(principal: Principal, kinds: Collection[FeedEntryKind], place: Place, complete_from: int) -> bool:
    """Returns whether an entry that the reader has yet to get is deleted. Call it after reading from `place`."""
    start = to_datetime(max(complete_from, place.since))
    # Nobody has read an entry that had no position.
    is_unread = Q(unsequenced_at__gt=start) | Q(position__gt=place.position, sequenced_at__gt=start)
    prunings = FeedPruning.objects.filter(is_unread, namespace_id=principal.namespace_id, kind__in=kinds)
    if principal.queue_scope is not None:
        prunings = prunings.filter(Q(queue_id__in=sorted(principal.queue_scope)) | Q(kind=FeedEntryKind.OPERATION))
    return prunings.exists()


def complete_from_for_new_reader(namespace_id: str) -> int:
    """Returns the `complete_from` of a reader that begins now.

    It is well after the deleted entries, so that retention can go on while the reader catches up with the history.
    """
    newest = FeedPruning.objects.filter(namespace_id=namespace_id).aggregate(Max("sequenced_at"), Max("unsequenced_at"))
    times = [from_datetime(time) for time in newest.values() if time is not None]
    return max(*times, start_of_day(database_now_us())) if times else 0


def start_of_day(at_us: int) -> int:
    """Rounds a time down. Cursors hold `complete_from`, so an event then has the same cursor for a day's readers."""
    return at_us - at_us % _US_PER_DAY
