"""Views that make delayed and retrying tasks due.

A request by filter handles one page of tasks, and returns a cursor for the next. A task that was made due may fail
again before the last page. So all pages use one time, `as_of`, and leave out the tasks that have failed since.
"""

from dataclasses import astuple

from django.http import HttpResponse
from rest_framework.request import Request

from tasks_app import limits
from tasks_app.api.description.openapi import Returns, operation
from tasks_app.api.endpoints import Endpoint, reason_of, revision_of
from tasks_app.api.requests.cursors import sign_cursor, unsign_cursor
from tasks_app.api.views.cancel_views import name_filter
from tasks_app.api.views.references import accepts_reference
from tasks_app.api.views.task_views import TaskEndpoint
from tasks_app.databases.transactions import database_now_us
from tasks_app.domain.tasks.controls import bulk_actions, run_now
from tasks_app.instants import format_rfc3339
from tasks_app.states import Action
from tasks_app.wire.json_fields import Fields
from tasks_app.wire.json_schema import ref, response_object


class TaskRunNow(TaskEndpoint):
    @operation(
        "run_task_now",
        action=Action.TASKS_REPLAY,
        summary="Make a delayed or retrying task due",
        description=(
            "The next attempt starts early. Pauses and limits still apply. A task that is already due does not "
            "change. A waiting workflow is refused."
        ),
        body="RunNowRequest",
        responses={200: Returns(response_object(task=ref("Task")), "The task is due.")},
        error_statuses=[409],
    )
    @accepts_reference
    def post(self, request: Request, task_id: str) -> HttpResponse:
        fields = self.fields()
        revision, reason = revision_of(fields), reason_of(fields)
        run_now.run_now(self.principal, task_id, revision=revision, reason=reason, actor=self.actor)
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
        optional_body="RunNowSelection",
        responses={200: Returns(ref("RunNowResult"), "What this request did, and where to continue.")},
        error_statuses=[404],
    )
    def post(self, request: Request) -> HttpResponse:
        fields = self.fields()
        queue_id = self.queue_id(name_filter(fields, "queue"), fields.identity("queue_id"))
        criteria, reason, is_dry_run = _criteria(fields, queue_id), reason_of(fields), bool(fields.boolean("dry_run"))
        binding = self._binding(criteria, is_dry_run=is_dry_run)
        as_of, after = _as_of(fields), None
        cursor = fields.string("cursor")
        if cursor is not None:
            # The cursor has the first request's `as_of`, which replaces the one in this request.
            as_of, after = unsign_cursor(cursor, binding)
        revisions_by_id, position = run_now.select_page(self.principal, criteria, as_of=as_of, after=after)
        made_due = 0
        if not is_dry_run:
            verb = bulk_actions.RunNow(self.actor, reason)
            report = bulk_actions.run(self.principal, verb, revisions_by_id, is_over=lambda: False).complete()
            made_due = sum(result is None for result in report.results.values())
        return self.respond(
            {
                "matched": len(revisions_by_id),
                "made_due": made_due,
                "as_of": format_rfc3339(as_of),
                "next_cursor": None if position is None else sign_cursor(binding, [as_of, position]),
            }
        )

    def _binding(self, criteria: run_now.Criteria, *, is_dry_run: bool) -> list[object]:
        """Returns the values that a cursor is signed for. A request with other values cannot use the cursor."""
        return ["run-now", self.principal.namespace_id, *astuple(criteria), is_dry_run]


def _as_of(fields: Fields) -> int:
    """Returns the time after which new and newly failed tasks are left out: `as_of` if given, but at most now."""
    given, now_us = fields.instant("as_of"), database_now_us()
    return now_us if given is None else max(0, min(given, now_us))


def _criteria(fields: Fields, queue_id: str | None) -> run_now.Criteria:
    return run_now.Criteria(
        queue_id=queue_id,
        handler=name_filter(fields, "handler"),
        fairness_key=name_filter(fields, "fairness_key", length_max=limits.NAME_LENGTH_MAX),
        tag=name_filter(fields, "tag", length_max=limits.NAME_LENGTH_MAX),
        error_code=name_filter(fields, "error_code", length_max=limits.ERROR_CODE_LENGTH_MAX),
        delayed=bool(fields.boolean("delayed")),
    )
