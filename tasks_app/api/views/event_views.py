"""Views of a task's events and logs, and of a namespace's event feed."""

from functools import partial
from typing import Final

from django.http import HttpResponse
from rest_framework.request import Request

from tasks_app.api.description.openapi import CURSOR, LIMIT, WAIT_MS, Parameter, Returns, operation
from tasks_app.api.endpoints import Endpoint, accepts_reference
from tasks_app.api.requests import long_polling
from tasks_app.api.requests.cursors import AFTER_DESCRIPTION, NOW, Start, feed_cursor, feed_start, require_no_gap
from tasks_app.api.responses.documents import Document, event_document, log_document
from tasks_app.databases.transactions import database_now_us
from tasks_app.domain.core.attempts import logs
from tasks_app.domain.queries import event_feed
from tasks_app.domain.queries.event_feed import Place
from tasks_app.instants import format_rfc3339
from tasks_app.limits import WAIT_MS_MAX
from tasks_app.models import Event, FeedEntryKind
from tasks_app.states import Action
from tasks_app.wire.json_schema import STRING, page, ref

TAG: Final = "events"


class _Events(Endpoint):
    def serialize(self, event: Event, since: int = 0, complete_from: int = 0) -> Document:
        # An event that has no position in the feed yet is named by its ID. The cursor also carries two times: its
        # reader skips the events before `since`, and needs no error if retention deletes one from before
        # `complete_from`.
        place = event.event_id if event.position is None else Place(event.position, since)
        return event_document(event, feed_cursor(self.principal, place, complete_from))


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
        complete_from = event_feed.complete_from_for_new_reader(self.principal.namespace_id)
        return self.respond_with_page(
            ["task events", self.principal.namespace_id, self.kwargs["task_id"]],  # as sent: it may be a reference
            lambda limit, after: event_feed.of_task(self.principal, task_id, limit=limit, after=after),
            partial(self.serialize, complete_from=complete_from),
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
            "late. `next_cursor` is never null: at the end of the feed, use it to poll for new events. If retention "
            "has deleted events that come after the cursor, the error's `cursor` continues without them."
        ),
        parameters=[Parameter("after", STRING, AFTER_DESCRIPTION), LIMIT, WAIT_MS],
        responses={200: Returns(ref("Feed"), "A page of events, which may be empty.")},
    )
    def get(self, request: Request) -> HttpResponse:
        limit = self.query.page_limit()
        wait_ms = self.query.integer("wait_ms", minimum=0, maximum=WAIT_MS_MAX)
        start = self._start()
        (after, since), complete_from = start
        feed_page = event_feed.read_feed(self.principal, limit=limit, after=after, since=since)
        # Fail if retention has deleted unread events. This follows the read, so that it also covers a deletion during
        # it.
        require_no_gap(self.principal, [FeedEntryKind.EVENT], start)
        end = Place(feed_page.next_position, since)
        items = [self.serialize(event, since, complete_from) for event in feed_page.events]
        document: Document = {"items": items, "next_cursor": feed_cursor(self.principal, end, complete_from)}
        # The server's time lets a client ask for recent events without trusting its own clock.
        if self.query.text("after") == NOW:
            document["read_at"] = format_rfc3339(database_now_us())
        response = self.respond(document)
        if not items:
            watched = {"namespace_id": self.principal.namespace_id, "complete_from": complete_from, **end._asdict()}
            # The server holds the empty response back, and runs this view again if an event arrives in time.
            long_polling.delay_response(self.http, response, wait_ms, kind="events", **watched)
        return response

    def _start(self) -> Start:
        """Returns where to read from.

        A long poll that runs again resumes at its position. Evaluating `after=now` again would skip the event that woke
        it.
        """
        wait_state = long_polling.earlier_wait(self.http)
        if "position" in wait_state:
            return Start(Place(wait_state["position"], wait_state["since"]), wait_state["complete_from"])
        return feed_start(self.principal, self.query.text("after"))
