"""The views through which a worker learns what work is waiting, and shortens the waits of postponed tasks.

A worker *postpones* a task that it cannot start yet, for example to keep a rate limit, and may later ask Orbit to
*advance* it. These requests list a worker's queues and handlers as its `hello` does, so they have the same limits.
"""

from typing import Annotated, Final

from django.http import HttpResponse
from rest_framework.request import Request

from tasks_app import limits
from tasks_app.api.description.openapi import CURSOR, LIMIT, Returns, operation
from tasks_app.api.endpoints import Endpoint
from tasks_app.contract.declarations import (
    Id,
    Message,
    Name,
    count,
)
from tasks_app.contract.task_fields import Delay
from tasks_app.domain.controls import postponed
from tasks_app.domain.queries import due_work, ready_handlers
from tasks_app.states import Action
from tasks_app.wire.json_schema import STRING, array_of, integer, one_of, page, ref, response_object

_DUE: Final = response_object(due=one_of([kind.value for kind in due_work.Due]))
_QUEUE_HANDLERS: Final = response_object(
    queue_id=ref("Id"), handlers=array_of(response_object(handler=STRING, handler_version=STRING))
)
_QueueIds = Annotated[list[Id], count(0, limits.HELLO_QUEUES_MAX)]


class HandlerVersion(Message):
    handler: Name
    handler_version: Name


class DueWorkRequest(Message):
    worker_name: Name
    queue_ids: _QueueIds
    handlers: Annotated[list[HandlerVersion], count(0, limits.HELLO_HANDLERS_MAX)]
    resource_keys: bool = True


class AdvanceRequest(Message):
    queue_ids: _QueueIds
    handler: Name
    delay_ms: Delay = 0  # until the first task is due
    interval_ms: Delay = 0  # between two tasks


class TasksDue(Endpoint):
    @operation(
        "find_due_work",
        public=False,
        action=Action.WORKERS_CONSUME,
        summary="Find out whether any work is left for a worker",
        description="Future tasks, paused tasks and those that other workers run do not count. It changes nothing.",
        body=DueWorkRequest,
        responses={200: Returns(_DUE, "The first kind of work that is left.")},
    )
    def post(self, request: Request) -> HttpResponse:
        body = self.body(DueWorkRequest)
        handlers = [(one.handler, one.handler_version) for one in body.handlers]
        due = due_work.find(
            self.principal, body.worker_name, body.queue_ids, handlers, resource_keys=body.resource_keys
        )
        return self.respond({"due": due.value})


class TasksAdvance(Endpoint):
    @operation(
        "advance_postponed_tasks",
        public=False,
        action=Action.WORKERS_CONSUME,
        summary="Shorten the waits of tasks that workers have postponed",
        description="It fills the next 15 seconds with up to 500 tasks, and never extends a wait. You can repeat it.",
        body=AdvanceRequest,
        responses={200: Returns(response_object(advanced=integer(0)), "The number of shortened waits.")},
    )
    def post(self, request: Request) -> HttpResponse:
        body = self.body(AdvanceRequest)
        advanced = postponed.advance(
            self.principal, body.queue_ids, body.handler, delay_ms=body.delay_ms, interval_ms=body.interval_ms
        )
        return self.respond({"advanced": advanced})


class ReadyHandlers(Endpoint):
    @operation(
        "list_ready_handlers",
        public=False,
        action=Action.TASKS_READ,
        summary="List the handlers that have READY tasks, by queue",
        description="Tasks count even if a pause or a limit holds them back.",
        parameters=[LIMIT, CURSOR],
        responses={200: Returns(page(_QUEUE_HANDLERS), "A page of queues.")},
    )
    def get(self, request: Request) -> HttpResponse:
        return self.respond_with_page(
            ["ready-handlers", self.principal.namespace_id],
            lambda limit, after: ready_handlers.page(self.principal, limit=limit, after=after),
            lambda queue: {
                "queue_id": queue.queue_id,
                "handlers": [{"handler": name, "handler_version": version} for name, version in queue.handlers],
            },
        )
