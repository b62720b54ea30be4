"""Views that replay and dismiss dead letters."""

from typing import Annotated, Final

from django.http import HttpResponse
from rest_framework.request import Request

from tasks_app import limits
from tasks_app.api.description.openapi import IDEMPOTENCY_KEY, Returns, operation
from tasks_app.api.description.schema_components.common import (
    PolicyPriority,
    Reason,
)
from tasks_app.api.responses.documents import batch_document
from tasks_app.api.views.references import accepts_reference
from tasks_app.api.views.task_views import ACCEPTED_RESPONSES, TaskEndpoint
from tasks_app.contract.declarations import (
    Id,
    Message,
    Name,
    Omittable,
    Revision,
    between,
    choice,
    count,
    doc,
)
from tasks_app.contract.task_fields import Delay, QueueChoice
from tasks_app.domain.controls import bulk_replay, replays
from tasks_app.domain.controls.bulk_replay import ReplayCriteria
from tasks_app.errors import InvalidArgument
from tasks_app.states import REPLAYABLE, Action, TaskState
from tasks_app.wire.json_schema import ref, response_object

TAG: Final = "dead letters"
_STATES: Final = sorted(state.value for state in REPLAYABLE)


class ReplayRequest(Message):
    priority: Omittable[PolicyPriority] = None
    delay_ms: Omittable[Delay] = None
    steps: Annotated[bool, doc("Whether the new task inherits completed steps.")] = True


class ReplaySelection(Message):
    limit: Annotated[int, between(limits.REPLAY_LIMIT_MIN, limits.REPLAY_LIMIT_MAX)]
    queue: Omittable[QueueChoice] = None
    queue_id: Omittable[Id] = None
    states: Annotated[tuple[Annotated[str, choice(_STATES)], ...], count(1, len(_STATES))] = (TaskState.FAILED.value,)
    handler: Omittable[str] = None
    tag: Omittable[Name] = None
    priority: Omittable[PolicyPriority] = None


class DismissRequest(Message):
    revision: Revision
    reason: Reason


class TaskReplay(TaskEndpoint):
    @operation(
        "replay_task",
        action=Action.TASKS_REPLAY,
        tag=TAG,
        summary="Replay a failed, expired or canceled task",
        description=(
            "Creates a new task with `replayed_from` set. The original task gets `replayed_as` and is removed "
            "from the dead letters. The new task keeps the priority unless you specify one, and inherits "
            "completed steps unless `steps` is false. A task can be replayed only once."
        ),
        optional_body=ReplayRequest,
        parameters=[IDEMPOTENCY_KEY],
        responses=ACCEPTED_RESPONSES,
        error_statuses=[409],
    )
    @accepts_reference
    def post(self, request: Request, task_id: str) -> HttpResponse:
        key, body = self.idempotency_key(), self.body(ReplayRequest)
        receipt = replays.replay(
            self.principal,
            task_id,
            key=key,
            priority=body.priority,
            delay_ms=body.delay_ms,
            steps=body.steps,
            actor=self.actor,
            traceparent=self.context.traceparent,
        )
        return self.accepted(receipt, task=None)


class TasksReplay(TaskEndpoint):
    @operation(
        "replay_tasks",
        action=Action.TASKS_REPLAY,
        tag=TAG,
        summary="Replay selected tasks of a queue, oldest first",
        description=(
            "This request is not atomic: each task is replayed or rejected independently. The selection is "
            "stored with the idempotency key. Repeating the request with that key covers the same tasks, returns "
            "the same receipts, and retries the rejected tasks."
        ),
        body=ReplaySelection,
        parameters=[IDEMPOTENCY_KEY],
        responses={200: Returns(ref("ReplayResult"), "One result per selected task, in order.")},
        error_statuses=[404, 409],
    )
    def post(self, request: Request) -> HttpResponse:
        key, body = self.idempotency_key(), self.body(ReplaySelection)
        queue_id = self.queue_id(body.queue, body.queue_id)
        if queue_id is None:
            raise InvalidArgument.field("queue_id", "is required, unless queue is given")
        criteria = ReplayCriteria(
            queue_id=queue_id,
            states=frozenset(map(TaskState, body.states)),
            handler=body.handler,
            tag=body.tag,
            limit=body.limit,
            priority=body.priority,
        )
        with self.batch_budget() as is_over:
            items = bulk_replay.replay_many(self.principal, criteria, key=key, is_over=is_over, actor=self.actor)
        sources = [item.source_task_id for item in items]
        return self.respond(batch_document([item.result for item in items], "source_task_id", sources))


class TaskDismiss(TaskEndpoint):
    @operation(
        "dismiss_task",
        action=Action.TASKS_REPLAY,
        tag=TAG,
        summary="Dismiss a failed task from the dead letters",
        description="This request is idempotent.",
        body=DismissRequest,
        responses={200: Returns(response_object(task=ref("Task")), "Dismissed.")},
        error_statuses=[409],
    )
    @accepts_reference
    def post(self, request: Request, task_id: str) -> HttpResponse:
        body = self.body(DismissRequest)
        replays.dismiss(self.principal, task_id, revision=int(body.revision), reason=body.reason, actor=self.actor)
        return self.respond_with_task(task_id)
