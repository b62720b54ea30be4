"""Parses a subscriber's request, and selects its messages from the pages of the feed.

If retention deletes an entry that a subscriber has not read, that *gap* ends the subscription. The subscriber is owed
every entry from the time `complete_from` on. An earlier one is sent if it exists, but causes no gap. A `Start`, which a
cursor encodes, is a place together with that time.
"""

import time
from collections.abc import Sequence
from functools import lru_cache
from typing import Any, Final

from lifecycle_app.domain import notifications, status_feed
from lifecycle_app.models import Notification
from orbit_project.event_protocol import DEPTH_QUEUES_MAX, DEPTH_SECONDS, MessageType
from tasks_app.api.requests.cursors import Start, feed_cursor, feed_start, require_no_gap
from tasks_app.api.requests.query import parse_query
from tasks_app.api.responses import envelope
from tasks_app.api.responses.documents import event_document
from tasks_app.domain.queries import event_feed
from tasks_app.domain.queries.event_feed import Place
from tasks_app.domain.reports import statistics
from tasks_app.domain.tenants import queues
from tasks_app.domain.tenants.credentials import Principal, authenticate
from tasks_app.errors import InvalidArgument, NotFound, Unauthenticated
from tasks_app.instants import from_datetime, process_now_us
from tasks_app.limits import PAGE_LIMIT_MAX
from tasks_app.models import Event, FeedEntryKind
from tasks_app.states import Action

# The allowed query parameters, and whether each may be given more than once.
_REPEATABLE: Final = {"after": False, "events": False, "operations": False, "depth": True}


class Page:
    """One read of the feed, which a group shares. `end` is the position up to which it was read."""

    def __init__(self, reader: Principal, entries: Sequence[Event | Notification], end: int) -> None:
        self.entries = entries
        self.end = end
        self._reader = reader
        self._messages: dict[Start, str] = {}

    def message(self, entry: Event | Notification, since: int, complete_from: int) -> str:
        """Returns an entry's message. It is encoded only once for all subscribers with the same cursor."""
        assert entry.position is not None
        start = Start(Place(entry.position, since), complete_from)
        if start not in self._messages:
            self._messages[start] = _entry_message(entry, feed_cursor(self._reader, *start))
        return self._messages[start]


class Subscription:
    """The constructor and `advance` query the database, so call them in a thread."""

    def __init__(self, token: str, query_string: str) -> None:
        self.principal = authenticate(token)
        query = parse_query(query_string, _REPEATABLE)
        self.with_events = query.flag("events") is not False  # An omitted flag is None.
        self.with_operations = bool(query.flag("operations"))
        queue_ids = queues.ids_of(self.principal, query.names("depth", count_max=DEPTH_QUEUES_MAX))
        self.queue_ids = list(dict.fromkeys(queue_ids.values()))
        self._require_permissions()
        for queue, queue_id in queue_ids.items():
            try:
                queues.get(self.principal, queue_id)  # only to check that the queue exists
            except NotFound:
                raise InvalidArgument.field("depth", f"{queue} is not a queue of this namespace") from None
        feed = status_feed if self.with_operations else event_feed
        start = feed_start(self.principal, query.text("after"), start_now=feed.start_now, start_at=feed.start_at)
        self.place, self._complete_from = start
        self.require_no_gap()
        self.is_behind = True  # The feed may have more entries already, so it reads again without waiting.
        self.are_depths_due = bool(self.queue_ids)
        self._sent_depths: dict[str, str] = {}

    def authorize(self, principal: Principal | None) -> None:
        if principal is None:
            raise Unauthenticated()
        self.principal = principal
        self._require_permissions()

    def require_no_gap(self) -> None:
        is_wanted = {FeedEntryKind.EVENT: self.with_events, FeedEntryKind.OPERATION: self.with_operations}
        kinds = [kind for kind in FeedEntryKind if is_wanted[kind]]
        require_no_gap(self.principal, kinds, Start(self.place, self._complete_from))

    def advance(self, page: Page) -> list[str]:
        """Moves to the end of a page that starts at or before this subscriber's place, and returns its messages."""
        position, since = self.place
        messages = [page.message(entry, since, self._complete_from) for entry in page.entries if self._wants(entry)]
        self.place = Place(max(position, page.end), since)
        self.is_behind = len(page.entries) == PAGE_LIMIT_MAX
        if not self.with_events and not self.is_behind:
            # This subscriber has declined events, so deleting the earlier ones must not count as a gap if it later
            # passes its cursor to `GET /v1/events`. The time is rounded to the day so that subscribers share cursors.
            self._complete_from = max(self._complete_from, event_feed.start_of_day(process_now_us()))
        if self.are_depths_due:
            messages += self._changed_depths()
        return messages

    def heartbeat(self) -> str:
        return _message(MessageType.HEARTBEAT, cursor=feed_cursor(self.principal, self.place, self._complete_from))

    def _wants(self, entry: Event | Notification) -> bool:
        was_read = (entry.position or 0) <= self.place.position
        if was_read or from_datetime(entry.created_at) < self.place.since:
            return False
        # A credential can be limited to some queues. The status of an operation intent belongs to no queue.
        return not isinstance(entry, Event) or self.principal.in_scope(entry.queue_id)

    def _require_permissions(self) -> None:
        self.principal.require(Action.TASKS_READ)
        if self.with_operations:
            self.principal.require(Action.OPERATIONS_READ)
        for queue_id in self.queue_ids:
            self.principal.require(Action.QUEUES_READ)
            self.principal.require_queue(queue_id)

    def _changed_depths(self) -> list[str]:
        before = self._sent_depths
        period = time.monotonic() // DEPTH_SECONDS
        self._sent_depths = {queue_id: _depth_message(queue_id, period) for queue_id in self.queue_ids}
        return [message for queue_id, message in self._sent_depths.items() if message != before.get(queue_id)]


def _entry_message(entry: Event | Notification, cursor: str) -> str:
    if isinstance(entry, Event):
        return _message(MessageType.TASK_EVENT, **event_document(entry, cursor))
    return _message(MessageType.OPERATION_STATUS, cursor=cursor, **notifications.document(entry))


@lru_cache(maxsize=1024)
def _depth_message(queue_id: str, period: float) -> str:
    """`period` is only part of the cache key, so that all subscribers share one count in each period."""
    backlog, oldest_waiting_ms = statistics.depth(queue_id)
    return _message(
        MessageType.QUEUE_DEPTH,
        queue_id=queue_id,
        backlog_by_priority=backlog,
        oldest_waiting_ms_by_priority=oldest_waiting_ms,
    )


def _message(kind: MessageType, /, **data: Any) -> str:
    return envelope.dump({"type": kind, "data": data}).decode()
