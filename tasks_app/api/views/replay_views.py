"""Views that replay and dismiss dead letters.

A *dead letter* is a FAILED task that nobody has dealt with. To *replay* a task is to create a new one from it. To
*dismiss* it is to remove it from the dead letters without that.
"""

from typing import Final

from django.http import HttpResponse
from rest_framework.request import Request

from tasks_app import limits
from tasks_app.api.description.openapi import IDEMPOTENCY_KEY, Returns, operation
from tasks_app.api.endpoints import reason_of, revision_of
from tasks_app.api.responses.documents import batch_document
from tasks_app.api.views.cancel_views import name_filter
from tasks_app.api.views.references import accepts_reference
from tasks_app.api.views.task_views import ACCEPTED_RESPONSES, TaskEndpoint
from tasks_app.domain.tasks.controls import bulk_replay, replays
from tasks_app.domain.tasks.controls.bulk_replay import ReplayCriteria
from tasks_app.errors import InvalidArgument
from tasks_app.states import REPLAYABLE, Action, TaskState
from tasks_app.wire.json_fields import Fields, read_string
from tasks_app.wire.json_schema import ref, response_object

TAG: Final = "dead letters"
_STATES: Final = sorted(state.value for state in REPLAYABLE)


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
        optional_body="ReplayRequest",
        parameters=[IDEMPOTENCY_KEY],
        responses=ACCEPTED_RESPONSES,
        error_statuses=[409],
    )
    @accepts_reference
    def post(self, request: Request, task_id: str) -> HttpResponse:
        key, fields = self.idempotency_key(), self.fields()
        receipt = replays.replay(
            self.principal,
            task_id,
            key=key,
            priority=fields.integer("priority"),
            delay_ms=fields.integer("delay_ms"),
            steps=fields.boolean("steps") is not False,  # True if omitted
            actor=self.actor,
            traceparent=self.context.traceparent,
        )
        return self.accepted(receipt, task=None)  # This reads the new task, and responds as for a submission.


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
        body="ReplaySelection",
        parameters=[IDEMPOTENCY_KEY],
        responses={200: Returns(ref("ReplayResult"), "One result per selected task, in order.")},
        error_statuses=[404, 409],
    )
    def post(self, request: Request) -> HttpResponse:
        key, fields = self.idempotency_key(), self.fields()
        queue_id = self.queue_id(name_filter(fields, "queue"), fields.identity("queue_id"))
        if queue_id is None:
            raise InvalidArgument.field("queue_id", "is required, unless queue is given")
        criteria = _selection(fields, queue_id)
        # `is_over()` becomes true when the request's time is up or its client has disconnected.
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
        body="DismissRequest",
        responses={200: Returns(response_object(task=ref("Task")), "Dismissed.")},
        error_statuses=[409],
    )
    @accepts_reference
    def post(self, request: Request, task_id: str) -> HttpResponse:
        fields = self.fields()
        revision, reason = revision_of(fields), reason_of(fields) or ""
        replays.dismiss(self.principal, task_id, revision=revision, reason=reason, actor=self.actor)
        return self.respond_with_task(task_id)


def _selection(fields: Fields, queue_id: str) -> ReplayCriteria:
    """Reads which tasks to replay. It checks the structure; the domain checks the values."""
    nodes = fields.elements("states", at_least=1, at_most=len(_STATES))
    states = [TaskState.FAILED.value] if nodes is None else [read_string(node) for node in nodes]
    if not set(states) <= set(_STATES):
        raise InvalidArgument.field("states", f"must contain only {', '.join(_STATES)}", allowed=_STATES)
    return ReplayCriteria(
        queue_id=queue_id,
        states=frozenset(map(TaskState, states)),
        handler=fields.string("handler"),
        tag=name_filter(fields, "tag", length_max=limits.NAME_LENGTH_MAX),
        limit=fields.required_integer("limit"),
        priority=fields.integer("priority"),
    )
