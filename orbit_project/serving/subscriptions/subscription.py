"""Parses a subscriber's request, and reads its messages from the database."""

import time
from functools import lru_cache
from typing import Any, Final

from lifecycle_app.domain import notifications, status_feed
from lifecycle_app.models import Notification
from orbit_project.event_protocol import DEPTH_QUEUES_MAX, DEPTH_SECONDS, MessageType
from tasks_app.api import envelope
from tasks_app.api.documents import event_document
from tasks_app.api.feed_cursors import feed_cursor, feed_position
from tasks_app.api.query import parse_query
from tasks_app.domain.reports import statistics
from tasks_app.domain.tasks import event_feed
from tasks_app.domain.tenants import queues
from tasks_app.domain.tenants.credentials import authenticate
from tasks_app.errors import InvalidArgument, NotFound
from tasks_app.limits import PAGE_LIMIT_MAX
from tasks_app.models import Event
from tasks_app.states import Action

_REPEATABLE: Final = {"after": False, "operations": False, "depth": True}


class Subscription:
    """What one subscriber asked for, and how far it has read. Create it and call `read` in a thread."""

    def __init__(self, token: str, query_string: str) -> None:
        """Raises Unauthenticated, PermissionDenied or InvalidArgument."""
        self._token = token
        self.principal = authenticate(token)
        query = parse_query(query_string, _REPEATABLE)
        self.with_operations = bool(query.flag("operations"))
        self.queue_ids = query.identities("depth", count_max=DEPTH_QUEUES_MAX)
        self._require_permissions()
        for queue_id in self.queue_ids:
            try:
                queues.get(self.principal, queue_id)
            except NotFound:
                raise InvalidArgument.field("depth", f"{queue_id} is not a queue of this namespace") from None
        self.position = feed_position(self.principal, query.text("after"))
        self.is_behind = True
        self._sent_depths: dict[str, str] = {}

    def read(self, *, with_depths: bool) -> list[str]:
        """Returns the next messages. It checks the credential again, as each request for the feed would."""
        self.principal = authenticate(self._token)
        self._require_permissions()
        read_feed = status_feed.read_feed if self.with_operations else event_feed.read_feed
        entries, self.position = read_feed(self.principal, after=self.position, limit=PAGE_LIMIT_MAX)
        self.is_behind = len(entries) == PAGE_LIMIT_MAX
        messages = [self._entry_message(entry) for entry in entries]
        return messages + self._changed_depths() if with_depths else messages

    def heartbeat(self) -> str:
        return _message(MessageType.HEARTBEAT, cursor=feed_cursor(self.principal, self.position))

    def _require_permissions(self) -> None:
        self.principal.require(Action.TASKS_READ)
        if self.with_operations:
            self.principal.require(Action.OPERATIONS_READ)
        for queue_id in self.queue_ids:
            self.principal.require(Action.QUEUES_READ)
            self.principal.require_queue(queue_id)

    def _entry_message(self, entry: Event | Notification) -> str:
        assert entry.position is not None
        cursor = feed_cursor(self.principal, entry.position)
        if isinstance(entry, Event):
            return _message(MessageType.TASK_EVENT, **event_document(entry, cursor))
        return _message(MessageType.OPERATION_STATUS, cursor=cursor, **notifications.document(entry))

    def _changed_depths(self) -> list[str]:
        before, period = self._sent_depths, time.monotonic() // DEPTH_SECONDS
        self._sent_depths = {queue_id: _depth_message(queue_id, period) for queue_id in self.queue_ids}
        return [message for queue_id, message in self._sent_depths.items() if message != before.get(queue_id)]


@lru_cache(maxsize=1024)
def _depth_message(queue_id: str, period: float) -> str:
    """Counts a queue's backlog once in each `period`, for all of its subscribers."""
    backlog, oldest_waiting_ms = statistics.depth(queue_id)
    return _message(
        MessageType.QUEUE_DEPTH,
        queue_id=queue_id,
        backlog_by_priority=backlog,
        oldest_waiting_ms_by_priority=oldest_waiting_ms,
    )


def _message(kind: MessageType, /, **data: Any) -> str:
    return envelope.dump({"type": kind, "data": data}).decode()
