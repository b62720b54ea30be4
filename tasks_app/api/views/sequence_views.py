"""The view that lists the sequences whose head has failed, and has been neither replayed nor dismissed."""

from typing import Final

from django.http import HttpResponse
from rest_framework.request import Request

from tasks_app.api.description.openapi import CURSOR, LIMIT, Returns, operation
from tasks_app.api.description.schema_components.common import COUNT
from tasks_app.api.endpoints import Endpoint
from tasks_app.api.responses import visibility
from tasks_app.api.responses.documents import Document, task_summary
from tasks_app.domain.queries import reads
from tasks_app.domain.reports import halts
from tasks_app.instants import format_rfc3339
from tasks_app.states import Action
from tasks_app.wire.json_schema import described, page, ref, response_object

_HALTED_SEQUENCE: Final = response_object(
    sequence_key=ref("Name"),
    halted_at=ref("Instant"),
    waiting=described(COUNT, "The number of tasks behind the head, in all queues."),
    head=ref("TaskSummary"),
)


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
        tasks = visibility.tasks(principal, reads.summaries([halt.head_id for halt in found]))
        heads = {task.task_id: task_summary(task, principal.policy) for task in tasks}
        # A head that was deleted between the two reads has no summary, so its sequence is left out.
        return [_document(halt, heads[halt.head_id]) for halt in found if halt.head_id in heads], last


def _document(halt: halts.Halt, head: Document) -> Document:
    halted_at = format_rfc3339(halt.halted_at)
    return {"sequence_key": halt.sequence_key, "halted_at": halted_at, "waiting": halt.waiting, "head": head}
