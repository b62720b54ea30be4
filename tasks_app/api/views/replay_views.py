"""Views that replay and dismiss dead letters, and list the sequences that dead letters have halted."""

from typing import Annotated, Final

from django.http import HttpResponse
from rest_framework.request import Request

from tasks_app import limits
from tasks_app.api.description.openapi import CURSOR, IDEMPOTENCY_KEY, LIMIT, Returns, operation
from tasks_app.api.description.schema_components import (
    COUNT,
    PolicyPriority,
    Reason,
)
from tasks_app.api.endpoints import Endpoint, accepts_reference
from tasks_app.api.responses import documents
from tasks_app.api.responses.documents import Document, batch_document, task_summary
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
from tasks_app.domain.queries import reads
from tasks_app.domain.reports import halts
from tasks_app.domain.workflows.inheritance import Edits
from tasks_app.errors import InvalidArgument
from tasks_app.instants import format_rfc3339
from tasks_app.states import REPLAYABLE, Action, TaskState
from tasks_app.wire.json_schema import described, page, ref, response_object

TAG: Final = "dead letters"
_STATES: Final = sorted(state.value for state in REPLAYABLE)

_HALTED_SEQUENCE: Final = response_object(
    sequence_key=ref("Name"),
    halted_at=ref("Instant"),
    waiting=described(COUNT, "The number of tasks behind the head, in all queues."),
    head=ref("TaskSummary"),
)


_SkipChangedCalls = Annotated[
    bool, doc("Whether a workflow's call counts as made if an earlier one in its place had other arguments.")
]


class ReplayRequest(Message):
    priority: Omittable[PolicyPriority] = None
    delay_ms: Omittable[Delay] = None
    steps: Annotated[bool, doc("Whether the new task inherits completed steps.")] = True
    skip_changed_calls: _SkipChangedCalls = False


class ReplaySelection(Message):
    limit: Annotated[int, between(limits.REPLAY_LIMIT_MIN, limits.REPLAY_LIMIT_MAX)]
    queue: Omittable[QueueChoice] = None
    queue_id: Omittable[Id] = None
    states: Annotated[tuple[Annotated[str, choice(_STATES)], ...], count(1, len(_STATES))] = (TaskState.FAILED.value,)
    handler: Omittable[str] = None
    tag: Omittable[Name] = None
    priority: Omittable[PolicyPriority] = None
    skip_changed_calls: _SkipChangedCalls = False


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
            edits=Edits(skip_changed_calls=body.skip_changed_calls),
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
            skip_changed_calls=body.skip_changed_calls,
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
        summary="Dismiss a dead letter or a stopped workflow",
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


class HaltedSequences(Endpoint):
    @operation(
        "list_halted_sequences",
        action=Action.TASKS_READ,
        summary="List the sequences that a failed task has halted, oldest halt first",
        description="Replay or dismiss `head` to continue a sequence. `GET /v1/tasks?in_sequence=` lists its tasks.",
        parameters=[LIMIT, CURSOR],
        responses={200: Returns(page(_HALTED_SEQUENCE), "A page of sequences.")},
    )
    def get(self, request: Request) -> HttpResponse:
        return self.respond_with_page(["halted sequences", self.principal.namespace_id], self._read, dict)

    def _read(self, limit: int, after: halts.Position | None) -> tuple[list[Document], halts.Position | None]:
        principal = self.principal
        halted = halts.of_namespace(principal.namespace_id, principal.queue_scope)
        found, last = halts.page(halted, limit=limit, after=after)
        tasks = documents.visible_tasks(principal, reads.summaries([halt.head_id for halt in found]))
        heads = {task.task_id: task_summary(task, principal.policy) for task in tasks}
        # A head that was deleted between the two reads has no summary, so its sequence is left out.
        return [_document(halt, heads[halt.head_id]) for halt in found if halt.head_id in heads], last


def _document(halt: halts.Halt, head: Document) -> Document:
    halted_at = format_rfc3339(halt.halted_at)
    return {"sequence_key": halt.sequence_key, "halted_at": halted_at, "waiting": halt.waiting, "head": head}
