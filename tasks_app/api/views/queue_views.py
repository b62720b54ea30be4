"""Views of `/v1/queues`: queues, their pauses, holds and statistics, and the settings of their fairness keys."""

from typing import Annotated, Any, Final

from django.http import HttpResponse
from rest_framework.request import Request

from tasks_app.api.description.openapi import CURSOR, LIMIT, Parameter, Returns, operation
from tasks_app.api.description.schema_components import (
    STATE,
    Empty,
    Reason,
)
from tasks_app.api.endpoints import Endpoint
from tasks_app.api.responses import documents
from tasks_app.api.responses.documents import key_document, queue_document, statistics_document
from tasks_app.contract.declarations import (
    Message,
    Name,
    Omittable,
    Revision,
    doc,
)
from tasks_app.domain import deletion
from tasks_app.domain.limits.key_gates import KeySettings
from tasks_app.domain.queries import wait_reasons
from tasks_app.domain.reports import keys, statistics
from tasks_app.domain.tenants import queues
from tasks_app.domain.tenants.queues import QueueKeyRequest, QueueOptions, QueueRequest, QueueSettings
from tasks_app.states import UNFINISHED, Action, TaskState
from tasks_app.wire.json_schema import page, ref, response_object

_QUEUE: Final = response_object(queue=ref("Queue"))


class QueueChange(QueueOptions):
    revision: Revision


class PauseRequest(Message):
    reason: Omittable[Reason] = None


class LiftHoldRequest(Message):
    key: Annotated[Omittable[Name], doc("Lift the hold of this fairness key instead.")] = None


class Queues(Endpoint):
    @operation(
        "create_queue",
        action=Action.QUEUES_MANAGE,
        summary="Create a queue",
        description=(
            "A limit of `null` means unlimited. `weight`, `default_priority` and a `retry_priority` of LOWER are "
            "accepted only in a STRICT namespace."
        ),
        body=QueueRequest,
        responses={201: Returns(_QUEUE, "The queue was created.", {"Location": "The queue."})},
        error_statuses=[409],
    )
    def post(self, request: Request) -> HttpResponse:
        body = self.body(QueueRequest)
        settings = QueueSettings(body.name, **body.changes(without="name"))
        queue = queues.create(self.principal, settings, actor=self.actor)
        location = f"/v1/queues/{queue.queue_id}"
        return self.respond({"queue": queue_document(queue)}, status=201, headers={"Location": location})

    @operation(
        "list_queues",
        action=Action.QUEUES_READ,
        summary="List queues, oldest first",
        parameters=[Parameter("name", ref("Name"), "Return only the queue with this name."), LIMIT, CURSOR],
        responses={200: Returns(page(ref("Queue")), "A page of queues.")},
    )
    def get(self, request: Request) -> HttpResponse:
        name = self.query.name("name")
        return self.respond_with_page(
            ["queues", self.principal.namespace_id] + ([] if name is None else [name]),
            lambda limit, after: queues.page(self.principal, limit=limit, after=after, name=name),
            queue_document,
        )


class Queue(Endpoint):
    @operation(
        "get_queue",
        action=Action.QUEUES_READ,
        summary="Get a queue",
        responses={200: Returns(_QUEUE, "The current queue.")},
    )
    def get(self, request: Request, queue_id: str) -> HttpResponse:
        return self.respond({"queue": queue_document(queues.get(self.principal, queue_id))})

    @operation(
        "change_queue",
        action=Action.QUEUES_MANAGE,
        summary="Update the limits and settings of a queue",
        description=(
            "Set a limit to `null` to remove it. Lowering a limit below current usage blocks new work but does "
            "not affect work that it already admitted."
        ),
        body=QueueChange,
        responses={200: Returns(_QUEUE, "Changed.")},
        error_statuses=[409],
    )
    def patch(self, request: Request, queue_id: str) -> HttpResponse:
        body = self.body(QueueChange)
        changes, revision = body.changes(without="revision"), int(body.revision)
        queue = queues.change(self.principal, queue_id, changes, revision=revision, actor=self.actor)
        return self.respond({"queue": queue_document(queue)})

    @operation(
        "delete_queue",
        action=Action.QUEUES_MANAGE,
        summary="Delete an empty queue",
        description=(
            "Refused while the queue has unfinished tasks, dead letters, a plan or a connected worker. The queue and "
            "its tasks can still be read by ID. A new queue with the same name gets the same ID. This request is "
            "idempotent."
        ),
        responses={200: Returns(_QUEUE, "Deleted.")},
        error_statuses=[409],
    )
    def delete(self, request: Request, queue_id: str) -> HttpResponse:
        queue = deletion.delete_queue(self.principal, queue_id, actor=self.actor)
        return self.respond({"queue": queue_document(queue)})


class QueuePause(Endpoint):
    @operation(
        "pause_queue",
        action=Action.QUEUES_MANAGE,
        summary="Pause a queue",
        description="The queue still accepts tasks but starts none. This request is idempotent.",
        optional_body=PauseRequest,
        responses={200: Returns(_QUEUE, "Paused.")},
    )
    def post(self, request: Request, queue_id: str) -> HttpResponse:
        queue = queues.pause(self.principal, queue_id, reason=self.body(PauseRequest).reason, actor=self.actor)
        return self.respond({"queue": queue_document(queue)})


class QueueResume(Endpoint):
    @operation(
        "resume_queue",
        action=Action.QUEUES_MANAGE,
        summary="Resume a queue",
        description="This request is idempotent.",
        optional_body=Empty,
        responses={200: Returns(_QUEUE, "Resumed.")},
    )
    def post(self, request: Request, queue_id: str) -> HttpResponse:
        self.body(Empty)
        return self.respond({"queue": queue_document(queues.resume(self.principal, queue_id, actor=self.actor))})


class QueueLiftHold(Endpoint):
    @operation(
        "lift_hold",
        action=Action.QUEUES_MANAGE,
        summary="Lift the hold of a queue or a fairness key",
        description="Ends a hold that a snoozed task has set, if there is one. Snoozed tasks keep their times.",
        optional_body=LiftHoldRequest,
        responses={200: Returns(_QUEUE, "Lifted.")},
    )
    def post(self, request: Request, queue_id: str) -> HttpResponse:
        queue = queues.lift_hold(self.principal, queue_id, self.body(LiftHoldRequest).key, actor=self.actor)
        return self.respond({"queue": queue_document(queue)})


class QueueStats(Endpoint):
    @operation(
        "get_queue_stats",
        action=Action.QUEUES_READ,
        summary="Get the statistics of a queue",
        description=(
            "Returns task counts by state, the backlog and longest wait by priority, the start budget, and the "
            f"reason the first task is waiting. For a queue with more than {statistics.LONG_QUEUE:,} tasks, the "
            "counts can be a few seconds old."
        ),
        parameters=[
            Parameter(
                "state",
                STATE,
                "Count only the finished tasks in these states, which is faster in a queue with a long history. "
                "Unfinished tasks are always counted.",
                repeats=True,
            )
        ],
        responses={200: Returns(response_object(stats=ref("QueueStatistics")), "The current statistics.")},
    )
    def get(self, request: Request, queue_id: str) -> HttpResponse:
        states = self.query.choices("state", TaskState.values) or TaskState.values
        stats = statistics.of_queue(self.principal, queue_id, states={*states, *UNFINISHED})
        head = None if stats.head_task_id is None else wait_reasons.explain(stats.head_task_id)
        return self.respond({"stats": statistics_document(stats, documents.visible_waiting(self.principal, head))})


class QueueKeys(Endpoint):
    @operation(
        "set_queue_key",
        action=Action.QUEUES_MANAGE,
        summary="Set the weight and limits of a fairness key, or pause it",
        description=(
            "Replaces the weight and the limits of the key: an omitted one returns to the queue's default. A paused "
            "key is resumed only by `paused: false`, or by a request without any setting. The change also affects "
            "tasks that are already queued. This request is idempotent."
        ),
        body=QueueKeyRequest,
        responses={200: Returns(response_object(key=ref("QueueKey")), "The key after the change.")},
        error_statuses=[409],
    )
    def post(self, request: Request, queue_id: str) -> HttpResponse:
        body = self.body(QueueKeyRequest)
        given = body.changes(without="key")
        defaults = KeySettings()._asdict()
        if given:
            # Changing another setting must not resume a paused key. A request without any setting resets everything,
            # including the pause.
            del defaults["paused"]
        return self._change(queue_id, body.key, defaults | given)

    @operation(
        "update_queue_key",
        action=Action.QUEUES_MANAGE,
        summary="Change some settings of a fairness key",
        description=(
            "Omitted settings stay unchanged. The change also affects tasks that are already queued. This request is "
            "idempotent."
        ),
        body=QueueKeyRequest,
        responses={200: Returns(response_object(key=ref("QueueKey")), "The key after the change.")},
        error_statuses=[409],
    )
    def patch(self, request: Request, queue_id: str) -> HttpResponse:
        body = self.body(QueueKeyRequest)
        return self._change(queue_id, body.key, body.changes(without="key"))

    def _change(self, queue_id: str, key: str, changes: dict[str, Any]) -> HttpResponse:
        queues.amend_key(self.principal, queue_id, key, changes, actor=self.actor)
        return self.respond({"key": key_document(keys.get(queue_id, key))})

    @operation(
        "list_queue_keys",
        action=Action.QUEUES_READ,
        summary="List the fairness keys of a queue, in byte order",
        description="Returns the keys that have their own settings, a hold, or ready, reserved or running tasks.",
        parameters=[Parameter("key", ref("Name"), "Return only this key."), LIMIT, CURSOR],
        responses={200: Returns(page(ref("QueueKey")), "A page of keys.")},
    )
    def get(self, request: Request, queue_id: str) -> HttpResponse:
        only = self.query.name("key")
        return self.respond_with_page(
            ["queue keys", self.principal.namespace_id, queue_id, only],
            lambda limit, after: keys.page(self.principal, queue_id, limit=limit, after=after, only=only),
            key_document,
        )
