"""Views that cancel the tasks that match a filter, or a task with its descendants, and that count its children.

One request of `/v1/tasks:cancel` handles one page of tasks, and the series of requests that follow its cursors is a
*run*. New tasks could keep a run going forever, so the first request fixes `created_to`, and the cursor carries it.
"""

import time
from dataclasses import astuple, replace
from typing import Annotated, Final

from django.http import HttpResponse
from rest_framework.request import Request

from tasks_app.api.description.openapi import Returns, operation
from tasks_app.api.description.schema_components import (
    COUNT,
    Filter,
    Reason,
    Timestamp,
    instant_of,
)
from tasks_app.api.endpoints import Endpoint, accepts_reference
from tasks_app.api.requests.cursors import sign_cursor, unsign_cursor
from tasks_app.api.views.task_views import TaskEndpoint
from tasks_app.contract.declarations import (
    Id,
    Message,
    Name,
    Omittable,
    Revision,
    choice,
    count,
    doc,
)
from tasks_app.contract.task_fields import Priority, QueueChoice
from tasks_app.databases.transactions import database_now_us
from tasks_app.domain.cancels.cancellation import CANCELABLE
from tasks_app.domain.controls import bulk_cancellation
from tasks_app.domain.controls.bulk_cancellation import Position
from tasks_app.domain.merging.merged_calls import Calls
from tasks_app.domain.queries.task_filters import TaskFilter
from tasks_app.domain.workflows import children, trees
from tasks_app.domain.workflows.trees import Cancel, Cancellations, Outcome, Scope
from tasks_app.errors import InvalidArgument
from tasks_app.instants import format_rfc3339
from tasks_app.states import Action, TaskState
from tasks_app.wire.json_schema import ref, response_object

WORK_SECONDS: Final = 2.0
_STATES: Final = sorted(state.value for state in CANCELABLE)

_COUNTS = response_object(total=COUNT, succeeded=COUNT, failed=COUNT, unfinished=COUNT)


class Selection(Message, kw_only=True):
    queue: Omittable[QueueChoice] = None
    queue_id: Omittable[Id] = None
    handler: Omittable[Filter] = None
    fairness_key: Omittable[Name] = None
    tag: Omittable[Name] = None
    reason: Omittable[Reason] = None
    dry_run: Annotated[bool, doc("Whether to only count the tasks, in `matched`.")] = False
    cursor: Annotated[Omittable[str], doc("The `next_cursor` of the previous response.")] = None


class CancelSelection(Selection, kw_only=True):
    states: Annotated[tuple[Annotated[str, choice(_STATES)], ...], count(1, len(_STATES))] = ()
    priority: Omittable[Priority] = None
    resource_key: Omittable[Filter] = None
    created_from: Omittable[Timestamp] = None
    created_to: Omittable[Timestamp] = None
    parent_task_id: Omittable[Id] = None
    all: Annotated[bool, doc("Must be true if no filter is given.")] = False
    children: Annotated[bool, doc("Whether to also cancel unfinished descendants. Always applies to a flow.")] = False
    tree: Annotated[
        bool, doc("Like `children`, but also covers their replays and children that are submitted later.")
    ] = False


class TasksCancel(Endpoint):
    @operation(
        "cancel_tasks",
        action=Action.TASKS_CANCEL,
        # A filter finds and counts tasks. Without this, a credential can cancel only tasks whose IDs it knows.
        further_actions=[Action.TASKS_READ],
        summary="Cancel the tasks that match a filter",
        description=(
            f"Handles up to {bulk_cancellation.PAGE_TASKS_MAX} unfinished tasks per request. Send the same body with "
            "`cursor` set to `next_cursor` until that is null. Tasks accepted after the first request are left out. "
            "Running tasks are asked to stop, and UNKNOWN ones will not run again. This request is not atomic, and "
            "you can safely repeat it. Matching tasks that are still in an outbox are canceled on arrival."
        ),
        body=CancelSelection,
        responses={200: Returns(ref("CancelResult"), "What this request did, and where to continue.")},
        error_statuses=[404],
    )
    def post(self, request: Request) -> HttpResponse:
        body = self.body(CancelSelection)
        task_filter, is_dry_run = _filter(body, self.queue_id(body.queue, body.queue_id)), body.dry_run
        cancel = Cancel(self.actor, body.reason, _scope(body))
        binding = self._binding(task_filter, cancel.scope, is_dry_run=is_dry_run)
        cursor = body.cursor
        if cursor is None:
            created_to, start = self._begin_run(task_filter, cancel, is_dry_run=is_dry_run), Position()
        else:
            created_to, values = unsign_cursor(cursor, binding)
            start = Position(*values)
        task_filter = replace(task_filter, created_to=created_to)
        if is_dry_run:
            done = Cancellations()
            matched, position = bulk_cancellation.count_page(self.principal, task_filter, start)
        else:
            ends_at = time.monotonic() + WORK_SECONDS
            done, position = bulk_cancellation.cancel_page(
                self.principal, task_filter, cancel, start, is_over=lambda: time.monotonic() >= ends_at
            )
            matched = len(done.outcomes)
        next_cursor = None if position is None else sign_cursor(binding, [created_to, position])
        return self.respond(
            {
                "matched": matched,
                "canceled": len(done.task_ids(Outcome.CANCELED)),
                "cancel_requested": len(done.task_ids(Outcome.REQUESTED)),
                "skipped": len(done.task_ids(Outcome.SKIPPED)),
                "refused": done.refused_ids,
                "children_canceled": done.descendants,
                "created_to": format_rfc3339(created_to),
                "next_cursor": next_cursor,
            }
        )

    def _begin_run(self, task_filter: TaskFilter, cancel: Cancel, *, is_dry_run: bool) -> int:
        """Stores a standing cancel, and returns the run's `created_to`.

        The time is read again after the standing cancel is stored. Otherwise, a task that arrived between the first
        read and the storing would be too early for the standing cancel, and too late for the run.
        """
        if not is_dry_run:
            before = _end_of_selection(task_filter)
            bulk_cancellation.cancel_on_arrival(self.principal, task_filter, cancel, before=before)
        return _end_of_selection(task_filter)

    def _binding(self, task_filter: TaskFilter, scope: Scope, *, is_dry_run: bool) -> list[object]:
        """Includes `is_dry_run`, because a real run that continued from a dry run's cursor would skip tasks."""
        return ["cancel", self.principal.namespace_id, *astuple(task_filter), scope.name, is_dry_run]


def _scope(body: CancelSelection) -> Scope:
    if body.tree:
        return Scope.TREE
    return Scope.CHILDREN if body.children else Scope.TASK


def _end_of_selection(task_filter: TaskFilter) -> int:
    just_after_now = database_now_us() + 1  # `created_to` is exclusive.
    return just_after_now if task_filter.created_to is None else min(task_filter.created_to, just_after_now)


def _filter(body: CancelSelection, queue_id: str | None) -> TaskFilter:
    task_filter = TaskFilter(
        queue_id=queue_id,
        states=tuple(map(TaskState, sorted(set(body.states)))),
        handler=body.handler,
        priority=body.priority,
        resource_key=body.resource_key,
        created_from=instant_of(body.created_from),
        created_to=instant_of(body.created_to),
        parent_task_id=body.parent_task_id,
        fairness_key=body.fairness_key,
        tag=body.tag,
    )
    if not body.all and task_filter == TaskFilter():
        raise InvalidArgument.field("all", "must be true if no filter is given")
    return task_filter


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
        return self.respond({"counts": children.child_counts(self.principal, task_id)})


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
