"""Views of a task's events and logs, and of a namespace's event feed.

An event gets its *position* in the feed some time after its commit. A `Place` is where a reader is in the feed: a
position, and a time `since` before which events are skipped. A `since` of 0 skips none.
"""

from typing import Final

from django.http import HttpResponse
from rest_framework.request import Request

from tasks_app.api.description.openapi import CURSOR, LIMIT, WAIT_MS, Parameter, Returns, operation
from tasks_app.api.endpoints import Endpoint
from tasks_app.api.requests import long_polling
from tasks_app.api.requests.feed_cursors import AFTER_DESCRIPTION, feed_cursor, feed_place
from tasks_app.api.responses.documents import Document, event_document, log_document
from tasks_app.api.views.references import accepts_reference
from tasks_app.domain.tasks.attempts import logs
from tasks_app.domain.tasks.queries import event_feed
from tasks_app.domain.tasks.queries.event_feed import Place
from tasks_app.limits import WAIT_MS_MAX
from tasks_app.models import Event
from tasks_app.states import Action
from tasks_app.wire.json_schema import STRING, page, ref

TAG: Final = "events"


class _Events(Endpoint):
    def serialize(self, event: Event, since: int = 0) -> Document:
        """Serializes an event, with the cursor from which `GET /v1/events?after=` continues behind it.

        The cursor has the event's position and the reader's `since`. If the event has no position yet, it has the ID.
        """
        place = event.event_id if event.position is None else Place(event.position, since)
        return event_document(event, feed_cursor(self.principal, place))


class TaskEvents(_Events):
    @operation(
        "list_task_events",
        action=Action.TASKS_READ,
        tag=TAG,
        summary="List the events of a task, oldest first",
        parameters=[LIMIT, CURSOR],
        responses={200: Returns(page(ref("TaskEvent")), "A page of events.")},
    )
    @accepts_reference
    def get(self, request: Request, task_id: str) -> HttpResponse:
        return self.respond_with_page(
            ["task events", self.principal.namespace_id, self.kwargs["task_id"]],  # as sent: it may be a reference
            lambda limit, after: event_feed.of_task(self.principal, task_id, limit=limit, after=after),
            self.serialize,
        )


class TaskLogs(Endpoint):
    @operation(
        "read_task_logs",
        action=Action.TASKS_READ,
        tag=TAG,
        summary="Get the logs of a task",
        description=(
            "Returns the last 64 KiB of logs for each of the last 20 attempts, oldest first. An attempt is "
            "omitted if it logged nothing or its logs are no longer retained."
        ),
        responses={200: Returns(ref("TaskLogs"), "The retained logs, which may be empty.")},
    )
    @accepts_reference
    def get(self, request: Request, task_id: str) -> HttpResponse:
        return self.respond({"items": [log_document(log) for log in logs.of_task(self.principal, task_id)]})


class Feed(_Events):
    @operation(
        "read_events",
        action=Action.TASKS_READ,
        tag=TAG,
        summary="Read the event feed of the namespace",
        description=(
            "Events are delivered at least once and in a fixed order. The feed never skips an event that commits "
            "late. `next_cursor` is never null: at the end of the feed, use it to poll for new events."
        ),
        parameters=[Parameter("after", STRING, AFTER_DESCRIPTION), LIMIT, WAIT_MS],
        responses={200: Returns(ref("Feed"), "A page of events, which may be empty.")},
    )
    def get(self, request: Request) -> HttpResponse:
        limit = self.query.page_limit()
        wait_ms = self.query.integer("wait_ms", minimum=0, maximum=WAIT_MS_MAX)
        after, since = self._start()
        feed_page = event_feed.read_feed(self.principal, limit=limit, after=after, since=since)
        end = Place(feed_page.next_position, since)
        items = [self.serialize(event, since) for event in feed_page.events]
        response = self.respond({"items": items, "next_cursor": feed_cursor(self.principal, end)})
        if not items:
            namespace_id = self.principal.namespace_id
            # This does not block. It asks the server to delay the response, and to run the request again after a new
            # event. `_start` then gets `end` back from `earlier_wait`.
            long_polling.hold(self.http, response, wait_ms, kind="events", namespace_id=namespace_id, **end._asdict())
        return response

    def _start(self) -> Place:
        """Returns the place from which to read the feed.

        After a wait, the request runs again and continues where it was. If it evaluated `after=now` again, it would
        skip the event that woke it.
        """
        wait_state = long_polling.earlier_wait(self.http)
        if "position" in wait_state:
            return Place(wait_state["position"], wait_state["since"])
        return feed_place(self.principal, self.query.text("after"))
