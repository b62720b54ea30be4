"""Views that count a task's children, and cancel a task with all its descendants."""

from typing import Annotated

from django.http import HttpResponse
from rest_framework.request import Request

from tasks_app.api.description.openapi import Returns, operation
from tasks_app.api.description.schema_components.common import (
    COUNT,
    Reason,
)
from tasks_app.api.endpoints import Endpoint
from tasks_app.api.views.references import accepts_reference
from tasks_app.api.views.task_views import TaskEndpoint
from tasks_app.contract.declarations import (
    Id,
    Message,
    Name,
    Omittable,
    Revision,
    doc,
)
from tasks_app.domain.merging.merged_calls import Calls
from tasks_app.domain.workflows import descendants, trees
from tasks_app.domain.workflows.trees import Cancel, Scope
from tasks_app.states import Action
from tasks_app.wire.json_schema import ref, response_object

_COUNTS = response_object(total=COUNT, succeeded=COUNT, failed=COUNT, unfinished=COUNT)


class TaskChildCounts(Endpoint):
    @operation(
        "get_task_child_counts",
        action=Action.TASKS_READ,
        summary="Count the direct children of a task",
        description="`failed` includes canceled and expired children. A replay counts in place of its original.",
        responses={200: Returns(response_object(counts=_COUNTS), "The number of children, in all queues.")},
    )
    @accepts_reference
    def get(self, request: Request, task_id: str) -> HttpResponse:
        return self.respond({"counts": descendants.child_counts(self.principal, task_id)})


class CancelTreeRequest(Message):
    reason: Omittable[Reason] = None
    revision: Annotated[Omittable[Revision], doc("If it is given, the task must have it, and must not have ended.")] = (
        None
    )
    require_unfinished: Annotated[
        bool, doc("Whether to refuse the cancel if the whole tree has ended without one.")
    ] = False
    call: Annotated[
        Omittable[Id], doc("The reference of a call that joined the task, if only that call is canceled.")
    ] = None
    tag: Annotated[Omittable[Name], doc("Spares a debounced or unique task that a call without this tag wants.")] = None


class TaskCancelTree(TaskEndpoint):
    @operation(
        "cancel_task_tree",
        action=Action.TASKS_CANCEL,
        summary="Cancel a task and all its descendants",
        description=(
            "Cancels the task unless it has ended, and its unfinished descendants and the replays of all these. "
            "Children that they submit later are canceled on arrival. You can safely repeat this request."
        ),
        optional_body=CancelTreeRequest,
        responses={200: Returns(ref("Canceled"), "The tasks were canceled or asked to stop.")},
        error_statuses=[409],
    )
    @accepts_reference
    def post(self, request: Request, task_id: str) -> HttpResponse:
        body = self.body(CancelTreeRequest)
        cancel = Cancel(
            self.actor,
            body.reason,
            Scope.TREE,
            revision=None if body.revision is None else int(body.revision),
            requires_unfinished=body.require_unfinished,
            calls=Calls(references=(body.call,) if body.call else (), tags=(body.tag,) if body.tag else ()),
        )
        done = trees.cancel_task(self.principal, task_id, cancel)
        return self.respond_with_task(task_id, children_canceled=done.descendants, refused=done.refused_ids)
