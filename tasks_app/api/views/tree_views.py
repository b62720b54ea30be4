"""Views that count a task's children, and cancel a task with all its descendants.

`@accepts_reference` lets the path name a task by its reference instead of its ID.
"""

from django.http import HttpResponse
from rest_framework.request import Request

from tasks_app import limits
from tasks_app.api.description.openapi import Returns, operation
from tasks_app.api.description.schema_components.common import COUNT
from tasks_app.api.endpoints import Endpoint, reason_of, revision_of
from tasks_app.api.views.cancel_views import name_filter
from tasks_app.api.views.references import accepts_reference
from tasks_app.api.views.task_views import TaskEndpoint
from tasks_app.domain.tasks.cancels.merged_calls import Calls
from tasks_app.domain.tasks.workflows import descendants, trees
from tasks_app.domain.tasks.workflows.trees import Cancel, Scope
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


class TaskCancelTree(TaskEndpoint):
    @operation(
        "cancel_task_tree",
        action=Action.TASKS_CANCEL,
        summary="Cancel a task and all its descendants",
        description=(
            "Cancels the task unless it has ended, and its unfinished descendants and the replays of all these. "
            "Children that they submit later are canceled on arrival. You can safely repeat this request."
        ),
        optional_body="CancelTreeRequest",
        responses={200: Returns(ref("Canceled"), "The tasks were canceled or asked to stop.")},
        error_statuses=[409],
    )
    @accepts_reference
    def post(self, request: Request, task_id: str) -> HttpResponse:
        fields = self.fields()
        call, tag = fields.identity("call"), name_filter(fields, "tag", length_max=limits.NAME_LENGTH_MAX)
        cancel = Cancel(
            self.actor,
            reason_of(fields),
            Scope.TREE,
            revision=None if fields.string("revision") is None else revision_of(fields),
            requires_unfinished=bool(fields.boolean("require_unfinished")),
            calls=Calls(references=() if call is None else (call,), tags=() if tag is None else (tag,)),
        )
        done = trees.cancel_task(self.principal, task_id, cancel)
        return self.respond_with_task(task_id, children_canceled=done.descendants, refused=done.refused_ids)
