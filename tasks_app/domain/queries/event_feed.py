"""Reads the events of a task, and the event feed of a namespace, which is ordered so that readers miss nothing.

An event commits without a position. Whoever reads the feed next *numbers*, or *sequences*, it, while locking the
namespace's `EventHead`, which has the last position. So an event that commits late gets a later position, and is still
read (docs/internals/decisions/history.md).

A feed that nobody has read can have a long history of unnumbered events. So a reader that wants only new events gets a
time, `since`, and numbers and reads only the events from then on. A `since` of 0 means all events.

An *entry* of the feed is an event or a change of an operation intent. Retention does not delete entries in the feed's
order, so `FeedPruning` records the newest deleted ones, and `has_missed` detects a reader that had yet to get one.
Entries that were deleted before a reader began must not count as missed. So each reader has a time, `complete_from`,
and is *promised* only the entries after it.
"""

from collections import defaultdict, deque
from collections.abc import Collection, Iterable, Sequence
from datetime import datetime
from functools import partial
from itertools import batched
from typing import Any, Final, NamedTuple

from django.db.models import Max, Min, Q, QuerySet

from tasks_app import ids
from tasks_app.databases import crash_points, dialect
from tasks_app.databases.bookmarks import bookmarks, start_time
from tasks_app.databases.index_hints import PRIMARY, using_index, with_ids
from tasks_app.databases.transactions import TRANSACTION_SECONDS_MAX, Tx, database_now_us, reading, run_transaction
from tasks_app.domain.core.records.rows import require_own
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.instants import US_PER_MS, US_PER_SECOND, from_datetime, to_datetime
from tasks_app.limits import MS_PER_DAY
from tasks_app.models import Event, EventHead, FeedEntryKind, FeedPruning

NUMBERING_BATCH: Final = 1000
ROUNDS_MAX: Final = 20  # the most batches that one read scans for a credential that can see few of the events
_STATEMENT_ROWS: Final = 100  # rows per UPDATE; a CASE expression is searched linearly
_BACKWARD_READS: Final = (32, 2_000, 32_000)  # rows; each read is tried if the previous one was too short
_COMMIT_LAG_US: Final = 2 * int(TRANSACTION_SECONDS_MAX) * US_PER_SECOND  # the most from event time to commit
_POSITION_MAX: Final = 2**63 - 1

_US_PER_DAY: Final = MS_PER_DAY * US_PER_MS


class Place(NamedTuple):
    """Where a reader continues. `since` is needed because an old event that it skipped can get a later position."""

    position: int
    since: int = 0


class FeedPage(NamedTuple):
    events: Sequence[Event]
    next_position: int


def of_task(principal: Principal, task_id: str, *, limit: int, after: str | None) -> tuple[list[Event], str | None]:
    require_own(principal, task_id)
    events = list(Event.objects.filter(task_id=task_id, event_id__gt=after or "").order_by("event_id")[: limit + 1])
    next_after = events[limit - 1].event_id if len(events) > limit else None
    return events[:limit], next_after


def read_feed(principal: Principal, *, after: int, limit: int, since: int = 0) -> FeedPage:
    """Returns the next page. Events are numbered only to fill it, so a lagging reader takes no locks.

    An empty page means the end of the feed, unless the credential sees fewer than one event in
    `NUMBERING_BATCH * ROUNDS_MAX`. The client then continues from `next_position`.
    """
    page = _page(principal, Place(after, since), limit)
    for _ in range(ROUNDS_MAX):
        if len(page.events) == limit or not assign_positions(principal.namespace_id, since):
            break
        page = _page(principal, Place(after, since), limit)
    return page


def _page(principal: Principal, place: Place, limit: int) -> FeedPage:
    visible_events = Event.objects.filter(namespace_id=principal.namespace_id, position__gt=place.position)
    if place.since:
        visible_events = visible_events.filter(created_at__gte=to_datetime(place.since))
    if principal.queue_scope is not None:
        visible_events = visible_events.filter(queue_id__in=sorted(principal.queue_scope))
    # Read the last position first, so that an event that gets its position between the two reads is not skipped.
    head = last_position(principal.namespace_id)
    events = list(using_index(visible_events, "event_position_unique").order_by("position")[:limit])
    last = max((event.position or 0 for event in events), default=0)
    if len(events) == limit:
        return FeedPage(events, last)
    # Nothing else up to that position is for this reader, so it need not look at those events again.
    return FeedPage(events, max(head, place.position, last))


def start_after(principal: Principal, event_id: str) -> int:
    """Returns a position from which all events after the given one are read. Some events may be repeated."""
    head = last_position(principal.namespace_id)
    event = Event.objects.filter(event_id=event_id, namespace_id=principal.namespace_id).first()
    if event is None:
        return 0
    position = head if event.position is None else event.position
    # Newer events can have lower positions than this one, if a reader with a `since` numbered them and skipped this
    # one. Reading must then start before the lowest position of any newer event.
    later = using_index(Event.objects.filter(event_id__gt=event_id), PRIMARY)
    first = later.aggregate(first=Min("position", filter=Q(namespace_id=principal.namespace_id)))["first"]
    return position if first is None else min(position, int(first) - 1)


def start_now(namespace_id: str) -> Place:
    """Returns the place from which a reader gets every event that commits from now on.

    An event that has yet to commit can have a time in the recent past, so `since` must be that early. The reader would
    then also get the recent events that have already committed. To prevent that, they are numbered here, and the
    reader starts after their positions.
    """
    since = committed_until()
    for _ in range(ROUNDS_MAX):
        if assign_positions(namespace_id, since) < NUMBERING_BATCH:
            break
    with reading() as tx:
        oldest = _unnumbered_ids(tx, namespace_id, 1)
    # If no older event is left without a position, the reader has nothing to skip, and needs no `since`.
    has_history = bool(oldest) and oldest[0] < ids.id_floor(since + ids.LEAD_US)
    return Place(last_position(namespace_id), since if has_history else 0)


def start_at(namespace_id: str, at_us: int) -> Place:
    return rewound(start_now(namespace_id), Event.objects.all(), namespace_id, at_us)


def rewound(place: Place, entries: QuerySet[Any], namespace_id: str, at_us: int) -> Place:
    """Moves a place back, so that the `entries` from `at_us` on are read. Their IDs must begin with their time."""
    later = using_index(entries.filter(pk__gte=ids.id_floor(at_us), created_at__gte=to_datetime(at_us)), PRIMARY)
    first = later.aggregate(first=Min("position", filter=Q(namespace_id=namespace_id)))["first"]
    position = place.position if first is None else min(place.position, int(first) - 1)
    return Place(position, min(place.since, at_us))


def start_before_end(namespace_id: str, count: int) -> Place:
    """Returns a place from which a reader gets at least the last `count` events."""
    # The last events may be numbered or not, so this goes back among both kinds. The numbered ones are read first, so
    # that an event that is numbered between the two reads comes after `position`.
    numbered = using_index(Event.objects.filter(namespace_id=namespace_id, position__gt=0), "event_position_unique")
    position = numbered.order_by("-position").values_list("position", flat=True)[count : count + 1].first() or 0
    with reading() as tx:
        skipped = tx.row(f"{_newest_sql(tx, 1)} OFFSET {count}", [namespace_id])
    if skipped is None:
        return Place(position)
    since = min(ids.time_of(skipped[0]) - ids.LEAD_US, committed_until())
    return Place(position, since)


def committed_until() -> int:
    """Returns a time such that no transaction can still commit an earlier event."""
    return database_now_us() - _COMMIT_LAG_US


def last_position(namespace_id: str) -> int:
    return EventHead.objects.filter(namespace_id=namespace_id).values_list("position", flat=True).first() or 0


def has_new_events(namespace_id: str, *, after: int, since: int = 0) -> bool:
    with reading() as tx:
        head = "SELECT position FROM orbit_event_head WHERE namespace_id = %s"
        if _must_read_backwards(tx, since):
            unnumbered = _newest_sql(tx, 1)
        else:
            unnumbered = _unnumbered_sql(tx, "event_id", _unnumbered_start(namespace_id, since), 1)
        ((position, unnumbered_id),) = tx.rows(f"SELECT ({head}), ({unnumbered})", [namespace_id, namespace_id])
    if (position or 0) > after:
        return True
    return unnumbered_id is not None and unnumbered_id >= ids.id_floor(since)


def assign_positions(namespace_id: str, since: int = 0) -> int:
    """Numbers the next batch of events from `since` on, and returns how many it numbered."""
    # No position comes after `_POSITION_MAX`, so this asks only for unnumbered events.
    if not has_new_events(namespace_id, after=_POSITION_MAX, since=since):
        return 0
    # If the outcome of COMMIT is unknown, a full batch is reported, so that the caller safely tries again.
    return run_transaction(lambda tx: _assign_positions_in(tx, namespace_id, since), on_unknown=lambda: NUMBERING_BATCH)


class _Unnumbered(NamedTuple):
    created_at: int
    event_id: str
    task_id: str
    revision: int


def _assign_positions_in(tx: Tx, namespace_id: str, since: int) -> int:
    # Locked until COMMIT, so later positions are assigned only after these are visible to readers.
    head = EventHead.objects.select_for_update().get(namespace_id=namespace_id)
    placed = in_order(_unnumbered(tx, namespace_id, NUMBERING_BATCH, since))
    if not placed:
        return 0
    positions = [(event.event_id, head.position + number) for number, event in enumerate(placed, start=1)]
    table = f"orbit_event{tx.dialect.force_primary_key()}"
    updates = []
    for batch in batched(positions, _STATEMENT_ROWS, strict=False):
        event_ids = [event_id for event_id, _ in batch]
        case, params = dialect.case_by_id("event_id", batch)
        where = f"event_id IN ({dialect.placeholders(event_ids)}) AND position IS NULL"
        updates.append((f"UPDATE {table} SET position = {case} WHERE {where}", [*params, *event_ids]))
    tx.script(updates)  # an event that retention deleted meanwhile leaves a gap, which is harmless
    EventHead.objects.filter(namespace_id=namespace_id).update(position=head.position + len(positions))
    crash_points.point("event_feed.before_commit")
    return len(positions)


def _unnumbered_ids(tx: Tx, namespace_id: str, limit: int, since: int = 0) -> list[str]:
    """Returns the IDs of the oldest events without a position.

    Taking the oldest first keeps a task's later revision from getting its position before an earlier one.
    """
    if _must_read_backwards(tx, since):
        recent = _all_unnumbered_since(tx, namespace_id, since)
        if recent is not None:
            return recent[:limit]
    start_us = _unnumbered_start(namespace_id, since)
    return [event_id for (event_id,) in tx.rows(_unnumbered_sql(tx, "event_id", start_us, limit), [namespace_id])]


def _must_read_backwards(tx: Tx, since: int) -> bool:
    """Whether the engine cannot seek to an ID among unnumbered events, and would first pass the whole history."""
    return bool(since) and not tx.dialect.seeks_among_nulls


def _all_unnumbered_since(tx: Tx, namespace_id: str, since: int) -> list[str] | None:
    """Returns the IDs of all unnumbered events from `since` on, or None if there are too many.

    It reads the index backwards, to avoid the older events.
    """
    first_id = ids.id_floor(since)
    for count in _BACKWARD_READS:
        newest = tx.rows(_newest_sql(tx, count), [namespace_id])
        recent = sorted(event_id for (event_id,) in newest if event_id >= first_id)
        if len(recent) < count:
            return recent
    return None


def _unnumbered_start(namespace_id: str, since: int) -> int | None:
    """Returns the time at which a search for unnumbered events can start: `since`, or a later bookmark."""
    first_time = partial(_first_unnumbered_time, namespace_id, since)
    bookmark_us = start_time(("event_unsequenced", namespace_id, since), first_time) or 0
    return max(bookmark_us, since) or None


def _first_unnumbered_time(namespace_id: str, since: int, tx: Tx, start_us: int) -> int | None:
    row = tx.row(_unnumbered_sql(tx, "created_at", max(start_us, since), 1), [namespace_id])
    return None if row is None else int(row[0])


def _newest_sql(tx: Tx, limit: int) -> str:
    index = tx.dialect.force_unique_index("event_position_unique")
    newest_first = tx.dialect.newest_nulls_first("position", "event_id")
    return f"SELECT event_id FROM orbit_event{index} WHERE namespace_id = %s AND {newest_first} LIMIT {limit}"


def _unnumbered_sql(tx: Tx, column: str, start_us: int | None, limit: int) -> str:
    index = tx.dialect.force_unique_index("event_position_unique")
    start = "" if start_us is None else f" AND event_id >= '{ids.id_floor(start_us)}'"
    order = tx.dialect.oldest_first("event_id")
    where = f"namespace_id = %s AND position IS NULL{start}"
    return f"SELECT {column} FROM orbit_event{index} WHERE {where}{order} LIMIT {limit}"


def _unnumbered(tx: Tx, namespace_id: str, limit: int, since: int = 0) -> set[_Unnumbered]:
    """Returns a batch of events without a position, plus all other such events of the same tasks.

    That way, the order of one task's events does not depend on where the batch ends.
    """
    # While a long transaction keeps an old snapshot of the database, reads begin at a bookmark. With that or `since`,
    # the batch may miss the oldest unnumbered events, so the search for its tasks' other events includes earlier IDs.
    may_skip_events = since or bookmarks.has_old_snapshot
    event_ids = _unnumbered_ids(tx, namespace_id, limit, since)
    if not event_ids:
        return set()
    select = "SELECT created_at, event_id, task_id, revision FROM orbit_event"
    by_id, by_task = tx.dialect.force_primary_key(), tx.dialect.force_index("event_of_task")
    of_batch = f"event_id IN ({dialect.placeholders(event_ids)})"
    rows = tx.rows(f"{select}{by_id} WHERE position IS NULL AND {of_batch}", event_ids)
    task_ids = sorted({task_id for _, _, task_id, _ in rows})
    of_tasks = f"task_id IN ({dialect.placeholders(task_ids)}) AND event_id >= %s"
    first_id = "" if may_skip_events else min(event_ids)
    rows += tx.rows(f"{select}{by_task} WHERE position IS NULL AND {of_tasks}", [*task_ids, first_id])
    return {_Unnumbered(*row) for row in rows}


def in_order(events: Iterable[_Unnumbered]) -> list[_Unnumbered]:
    """Sorts events by time, and the events of each task by revision.

    A transaction may read the clock before it waits for a lock, so the later of two changes to a task can have the
    earlier time. So the times only decide which places in the list belong to each task. The task's events then fill
    those places in the order of their revisions.
    """
    by_time = sorted(events)
    by_task: dict[str, deque[_Unnumbered]] = defaultdict(deque)
    for event in sorted(by_time, key=lambda event: event.revision):
        by_task[event.task_id].append(event)
    return [by_task[event.task_id].popleft() for event in by_time]


class DeletedEntry(NamedTuple):
    namespace_id: str
    queue_id: str  # empty for a kind of entry that belongs to no queue
    position: int | None
    created_at: datetime


def record_deleted_events(event_ids: Collection[str]) -> None:
    """Notes the events in `FeedPruning`. Call it in the transaction that deletes them, while they still exist."""
    rows = with_ids(Event, event_ids).values_list(*DeletedEntry._fields)
    record_deleted_entries(FeedEntryKind.EVENT, map(DeletedEntry._make, rows))


def record_deleted_entries(kind: FeedEntryKind, entries: Iterable[DeletedEntry]) -> None:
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
    """Whether a promised entry was deleted unread. Call it after reading from `place`."""
    start = to_datetime(max(complete_from, place.since))
    # Nobody has read an entry that had no position.
    is_unread = Q(unsequenced_at__gt=start) | Q(position__gt=place.position, sequenced_at__gt=start)
    prunings = FeedPruning.objects.filter(is_unread, namespace_id=principal.namespace_id, kind__in=kinds)
    if principal.queue_scope is not None:
        prunings = prunings.filter(Q(queue_id__in=sorted(principal.queue_scope)) | Q(kind=FeedEntryKind.OPERATION))
    return prunings.exists()


def complete_from_for_new_reader(namespace_id: str) -> int:
    """Returns the time after which a new reader is promised all entries, or 0 if none was ever deleted.

    It is no earlier than the start of today, so that retention can delete more old entries while the reader catches up.
    """
    newest = FeedPruning.objects.filter(namespace_id=namespace_id).aggregate(Max("sequenced_at"), Max("unsequenced_at"))
    times = [from_datetime(time) for time in newest.values() if time is not None]
    return max(*times, start_of_day(database_now_us())) if times else 0


def start_of_day(at_us: int) -> int:
    """Rounds a time down to midnight UTC.

    Cursors contain `complete_from`. With this rounding, an event has the same cursor for all readers of one day.
    """
    return at_us - at_us % _US_PER_DAY
