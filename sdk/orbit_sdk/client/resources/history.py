"""The client's methods that read events, steps, attempts, logs and the numbers of children."""

from collections.abc import Iterator, Sequence

from orbit_sdk.client import answers
from orbit_sdk.client.answers import one, page
from orbit_sdk.client.blocking_base import BlockingBase
from orbit_sdk.client.queue_lookup import looks_up_queues
from orbit_sdk.client.resources.tasks import task_path
from orbit_sdk.client.subscriptions import NOW, Pushed, Subscription
from orbit_sdk.encoding.wire import get
from orbit_sdk.errors import InvalidRequest
from orbit_sdk.models.children import ChildCounts
from orbit_sdk.models.events import AttemptLog, Event, EventPage
from orbit_sdk.models.tasks import Attempt, Step


class HistoryMethods(BlockingBase):
    def task_events(self, task_id: str, *, page_size: int | None = None, cursor: str | None = None) -> Iterator[Event]:
        """The events of one task."""
        return self._items(page(task_path(task_id, "/events"), Event, page_size, cursor, task_id=task_id))

    def task_steps(self, task_id: str) -> list[Step]:
        """The recorded steps of a task, in the order in which they were first recorded."""
        return self._drive(answers.all_items(page(task_path(task_id, "/steps"), Step, None)))

    def task_attempts(
        self, task_id: str, *, page_size: int | None = None, cursor: str | None = None
    ) -> Iterator[Attempt]:
        """The attempts of a task, oldest first, each with the error that its worker reported."""
        return self._items(page(task_path(task_id, "/attempts"), Attempt, page_size, cursor))

    def task_child_counts(self, task_id: str) -> ChildCounts:
        """Count the direct children of a task by outcome."""
        return self.call(get(task_path(task_id, "/child-counts"), one(ChildCounts, "counts")))

    def task_logs(self, task_id: str) -> tuple[AttemptLog, ...]:
        """The lines that the task's handler wrote with `ctx.log`, grouped by attempt, oldest first."""
        return self.call(get(task_path(task_id, "/logs"), one(tuple[AttemptLog, ...], "items")))

    def events(self, *, after: str | None = None, limit: int | None = None, wait_ms: int | None = None) -> EventPage:
        """Fetch a page of the namespace's event feed, starting after `after`. Delivery is at least once.

        `after` is a cursor, or `"now"` to skip the events so far. Without it, the feed starts at the oldest event.
        """
        return self.call(answers.events(after, limit, wait_ms))

    def follow_events(self, *, after: str | None = None, wait_ms: int = 20_000) -> Iterator[Event]:
        """Iterate over the event feed indefinitely. To resume, pass the `cursor` of the last event you processed.

        With `after="now"`, it skips the events from before this call. If retention has deleted events that come after
        the cursor, it raises InvalidArgument, whose `detail("cursor")` continues without them.

        If Orbit stops responding, the request is retried for a minute. Then the error is raised.
        """

        def items_after(start: str | None) -> Iterator[Event]:
            return self._items_through_outages(answers.feed(start, wait_ms))

        return self._from_now(items_after) if after == NOW else items_after(after)

    @looks_up_queues
    def subscribe_events(
        self, *, after: str | None = None, operations: bool = False, depth: Sequence[str] = (), events: bool = True
    ) -> Iterator[Pushed]:
        """Iterate over the event feed indefinitely, as Orbit pushes it through a WebSocket.

        With `operations`, it also yields an `OperationEvent` for each status change of an operation intent. For each
        queue in `depth`, it also yields a `QueueDepth`, at most once a second. With `events=False`, it yields no task
        events. With `after="now"`, it skips what happened before this call.

        If the connection is lost, it reconnects and resumes. After a minute without success, the error is raised.
        """
        if isinstance(depth, str) or not isinstance(depth, Sequence):
            raise InvalidRequest("depth", "must be a list of queue names or ids")
        queue_ids = [self.credentials.queue_id(queue, place="depth") for queue in depth]
        was_closed = self._close_detector()

        def items_after(start: str | None) -> Iterator[Pushed]:
            return self._pushed_items(Subscription(start, operations, queue_ids, self._numbers, was_closed, events))

        return self._from_now(items_after, with_operations=operations) if after == NOW else items_after(after)
