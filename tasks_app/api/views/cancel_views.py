"""The view of `/v1/tasks:cancel`, which cancels the tasks that match a filter.

One request handles only a page of tasks, so a client repeats it with the cursor from each response. Such a series of
requests is a *run*. New tasks could keep a run going forever, so the first request fixes `created_to`, the time after
which tasks are left out. The cursor has that time, and the position at which the next request continues.
"""

import time
from dataclasses import astuple, replace
from typing import Final

from django.http import HttpResponse
from rest_framework.request import Request

from tasks_app import limits
from tasks_app.api.description.openapi import Returns, operation
from tasks_app.api.endpoints import Endpoint, reason_of
from tasks_app.api.requests.cursors import sign_cursor, unsign_cursor
from tasks_app.databases.transactions import database_now_us
from tasks_app.domain.tasks.cancels.cancellation import CANCELABLE
from tasks_app.domain.tasks.controls import bulk_cancellation
from tasks_app.domain.tasks.controls.bulk_cancellation import Position
from tasks_app.domain.tasks.queries.task_filters import TaskFilter
from tasks_app.domain.tasks.workflows.trees import Cancel, Cancellations, Outcome, Scope
from tasks_app.errors import InvalidArgument
from tasks_app.instants import format_rfc3339
from tasks_app.states import Action, TaskState
from tasks_app.wire.json_fields import Faults, Fields, read_string
from tasks_app.wire.json_schema import ref
from tasks_app.wire.printable import printable_fault

WORK_SECONDS: Final = 2.0  # after this time, a request returns what it has done and a cursor
_NAME_LENGTH_MAX: Final = 2048  # for a filter's value, unless the caller of `name_filter` sets a lower limit
_STATES: Final = sorted(state.value for state in CANCELABLE)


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
        body="CancelSelection",
        responses={200: Returns(ref("CancelResult"), "What this request did, and where to continue.")},
        error_statuses=[404],
    )
    def post(self, request: Request) -> HttpResponse:
        fields = self.fields()
        queue_id = self.queue_id(name_filter(fields, "queue"), fields.identity("queue_id"))
        task_filter, is_dry_run = _filter(fields, queue_id), bool(fields.boolean("dry_run"))
        cancel = Cancel(self.actor, reason_of(fields), _scope(fields))
        binding = self._binding(task_filter, cancel.scope, is_dry_run=is_dry_run)
        cursor = fields.string("cursor")
        if cursor is None:
            created_to, start = self._begin_run(task_filter, cancel, is_dry_run=is_dry_run), Position()
        else:
            created_to, values = unsign_cursor(cursor, binding)
            start = Position(*values)
        task_filter = replace(task_filter, created_to=created_to)
        if is_dry_run:
            done = Cancellations()  # empty, so the counts of canceled tasks below are 0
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
        """Stores a standing cancel for the matching tasks that are still in an outbox. Returns the run's `created_to`.

        The time is read again after the standing cancel is stored. Otherwise, a task that arrived between the first
        read and the storing would be too early for the standing cancel, and too late for the run.
        """
        if not is_dry_run:
            before = _end_of_selection(task_filter)
            bulk_cancellation.cancel_on_arrival(self.principal, task_filter, cancel, before=before)
        return _end_of_selection(task_filter)

    def _binding(self, task_filter: TaskFilter, scope: Scope, *, is_dry_run: bool) -> list[object]:
        """Returns the values that a cursor is signed for. A request with other values cannot use the cursor.

        They include `is_dry_run`, because a real run that continued from a dry run's cursor would skip tasks.
        """
        return ["cancel", self.principal.namespace_id, *astuple(task_filter), scope.name, is_dry_run]


def _scope(fields: Fields) -> Scope:
    """Returns what to cancel with a task. CHILDREN is its descendants; TREE adds their replays and later children."""
    children = fields.boolean("children")
    if fields.boolean("tree"):
        return Scope.TREE
    return Scope.CHILDREN if children else Scope.TASK


def _end_of_selection(task_filter: TaskFilter) -> int:
    """Returns the filter's `created_to`, but at most now, so that the run ends even while new tasks keep arriving."""
    just_after_now = database_now_us() + 1  # `created_to` is exclusive.
    return just_after_now if task_filter.created_to is None else min(task_filter.created_to, just_after_now)


def _filter(fields: Fields, queue_id: str | None) -> TaskFilter:
    states = {read_string(node) for node in fields.elements("states", at_least=1, at_most=len(_STATES)) or ()}
    if not states <= set(_STATES):
        raise InvalidArgument.field("states", f"must contain only {', '.join(_STATES)}", allowed=_STATES)
    task_filter = TaskFilter(
        queue_id=queue_id,
        states=tuple(map(TaskState, sorted(states))),
        handler=name_filter(fields, "handler"),
        priority=fields.integer("priority"),
        resource_key=name_filter(fields, "resource_key"),
        created_from=fields.instant("created_from"),
        created_to=fields.instant("created_to"),
        parent_task_id=fields.identity("parent_task_id"),
        fairness_key=name_filter(fields, "fairness_key", length_max=limits.NAME_LENGTH_MAX),
        tag=name_filter(fields, "tag", length_max=limits.NAME_LENGTH_MAX),
    )
    faults = Faults()
    faults.range("priority", task_filter.priority, limits.STRICT_PRIORITY_MIN, limits.STRICT_PRIORITY_MAX)
    if not fields.boolean("all") and task_filter == TaskFilter():
        faults.add("all", "must be true if no filter is given")
    if refusal := faults.refusal():
        raise refusal
    return task_filter


def name_filter(fields: Fields, member: str, *, length_max: int = _NAME_LENGTH_MAX) -> str | None:
    """Returns the optional member of a filter. Raises InvalidArgument unless it is a printable name."""
    name = fields.string(member)
    if name is not None and (reason := printable_fault(name, length_max=length_max)):
        raise InvalidArgument.field(member, reason)
    return name
