"""Views that make delayed and retrying tasks due.

A request by filter handles one page of tasks, and returns a cursor for the next. A task that was made due may fail
again before the last page. So all pages use one time, `as_of`, and leave out the tasks that have failed since.
"""

from dataclasses import astuple
from typing import Annotated

from django.http import HttpResponse
from rest_framework.request import Request

from tasks_app import limits
from tasks_app.api.description.openapi import Returns, operation
from tasks_app.api.description.schema_components import (
    Reason,
    Timestamp,
    instant_of,
)
from tasks_app.api.endpoints import Endpoint, accepts_reference
from tasks_app.api.requests.cursors import sign_cursor, unsign_cursor
from tasks_app.api.views.cancel_views import Selection
from tasks_app.api.views.task_views import TaskEndpoint
from tasks_app.contract.declarations import (
    Message,
    Omittable,
    Revision,
    doc,
    printable,
)
from tasks_app.databases.transactions import database_now_us
from tasks_app.domain.controls import bulk_actions, run_now
from tasks_app.instants import format_rfc3339
from tasks_app.states import Action
from tasks_app.wire.json_schema import ref, response_object


class RunNowRequest(Message):
    revision: Revision
    reason: Omittable[Reason] = None


class RunNowSelection(Selection, kw_only=True):
    error_code: Annotated[
        Omittable[str], printable(limits.ERROR_CODE_LENGTH_MAX), doc("The code of the task's last error.")
    ] = None
    delayed: Annotated[bool, doc("Whether to include tasks that wait for their first attempt.")] = False
    as_of: Annotated[Omittable[Timestamp], doc("Excludes tasks that were submitted or ran later.")] = None


class TaskRunNow(TaskEndpoint):
    @operation(
        "run_task_now",
        action=Action.TASKS_REPLAY,
        summary="Make a delayed or retrying task due",
        description=(
            "The next attempt starts early. Pauses and limits still apply. A task that is already due does not "
            "change. A waiting workflow is refused."
        ),
        body=RunNowRequest,
        responses={200: Returns(response_object(task=ref("Task")), "The task is due.")},
        error_statuses=[409],
    )
    @accepts_reference
    def post(self, request: Request, task_id: str) -> HttpResponse:
        body = self.body(RunNowRequest)
        run_now.run_now(self.principal, task_id, revision=int(body.revision), reason=body.reason, actor=self.actor)
        return self.respond_with_task(task_id)


class TasksRunNow(Endpoint):
    @operation(
        "run_tasks_now",
        action=Action.TASKS_REPLAY,
        further_actions=[Action.TASKS_READ],
        summary="Make the retrying tasks that match a filter due",
        description=(
            f"Handles up to {run_now.PAGE_TASKS_MAX} tasks per request. Send the same body with `cursor` set to "
            "`next_cursor` until that is null. Tasks that fail after the first request keep their backoff."
        ),
        optional_body=RunNowSelection,
        responses={200: Returns(ref("RunNowResult"), "What this request did, and where to continue.")},
        error_statuses=[404],
    )
    def post(self, request: Request) -> HttpResponse:
        body = self.body(RunNowSelection)
        criteria = run_now.Criteria(
            queue_id=self.queue_id(body.queue, body.queue_id),
            handler=body.handler,
            fairness_key=body.fairness_key,
            tag=body.tag,
            error_code=body.error_code,
            delayed=body.delayed,
        )
        binding = self._binding(criteria, is_dry_run=body.dry_run)
        as_of, after = _as_of(body), None
        if body.cursor is not None:
            as_of, after = unsign_cursor(body.cursor, binding)
        revisions_by_id, position = run_now.select_page(self.principal, criteria, as_of=as_of, after=after)
        made_due = 0
        if not body.dry_run:
            verb = bulk_actions.RunNow(self.actor, body.reason)
            report = bulk_actions.run(self.principal, verb, revisions_by_id, is_over=lambda: False).complete()
            made_due = sum(result is None for result in report.results.values())  # None means success.
        return self.respond(
            {
                "matched": len(revisions_by_id),
                "made_due": made_due,
                "as_of": format_rfc3339(as_of),
                "next_cursor": None if position is None else sign_cursor(binding, [as_of, position]),
            }
        )

    def _binding(self, criteria: run_now.Criteria, *, is_dry_run: bool) -> list[object]:
        return ["run-now", self.principal.namespace_id, *astuple(criteria), is_dry_run]


def _as_of(body: RunNowSelection) -> int:
    given, now_us = instant_of(body.as_of), database_now_us()
    return now_us if given is None else max(0, min(given, now_us))
