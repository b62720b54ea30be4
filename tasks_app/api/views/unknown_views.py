"""Views that list UNKNOWN tasks with their incidents, and reconcile many of them."""

import time
from collections.abc import Iterator
from itertools import islice
from typing import Annotated, Final

from django.http import HttpResponse
from rest_framework.request import Request

from tasks_app.api.description.openapi import CURSOR, LIMIT, QUEUE_FILTER, Parameter, Returns, operation
from tasks_app.api.description.schema_components import (
    Reason,
)
from tasks_app.api.endpoints import Endpoint
from tasks_app.api.responses.documents import unknown_task_document
from tasks_app.contract.declarations import (
    Fault,
    Id,
    Message,
    Revision,
    choice,
    count,
)
from tasks_app.domain import unknown
from tasks_app.domain.controls import bulk_actions
from tasks_app.domain.core.reconciliation import Decision
from tasks_app.domain.tenants import queues
from tasks_app.domain.unknown import UnknownTask
from tasks_app.errors import OrbitError
from tasks_app.states import Action
from tasks_app.wire.json_schema import STRING, page, ref

WORK_SECONDS: Final = 2.0


class UnknownTasks(Endpoint):
    @operation(
        "list_unknown_tasks",
        action=Action.TASKS_READ,
        summary="List UNKNOWN tasks with their incidents, oldest first",
        description="An incident is the tasks that have the same cause, such as the loss of one worker.",
        parameters=[
            Parameter("incident_id", ref("Id")),
            *QUEUE_FILTER,
            Parameter("handler", STRING),
            Parameter("tag", ref("Name")),
            LIMIT,
            CURSOR,
        ],
        responses={200: Returns(page(ref("UnknownTask")), "A page of tasks.")},
        error_statuses=[404],
    )
    def get(self, request: Request) -> HttpResponse:
        principal, handler, tag = self.principal, self.query.text("handler"), self.query.name("tag")
        incident_id, queue_id = self.query.identity("incident_id"), self.queue_filter()

        def read(limit: int, after: str | None) -> tuple[list[UnknownTask], str | None]:
            if queue_id is not None:
                queues.get(principal, queue_id)  # only to raise if the queue is unknown or outside the scope
            matching = (
                task
                for task in unknown.unknown_tasks(principal.namespace_id, after=after or "", tag=tag)
                if principal.in_scope(task.queue_id)
                and queue_id in (None, task.queue_id)
                and handler in (None, task.handler)
                and incident_id in (None, task.incident_id)
            )
            tasks = list(islice(matching, limit + 1))
            last_id = tasks[limit - 1].task_id if len(tasks) > limit else None
            return tasks[:limit], last_id

        binding = ["unknown", principal.namespace_id, incident_id, queue_id, handler, tag]
        return self.respond_with_page(binding, read, unknown_task_document)


class SeenTask(Message):
    task_id: Id
    revision: Revision


class ReconcileSelection(Message):
    tasks: Annotated[list[SeenTask], count(1, unknown.REQUEST_TASKS_MAX)]
    decision: Annotated[str, choice(decision.value for decision in unknown.DECISIONS)]
    reason: Reason

    def conflicts(self) -> Iterator[Fault]:
        task_ids = [task.task_id for task in self.tasks]
        for index, task_id in enumerate(task_ids):
            if task_ids.index(task_id) < index:
                yield Fault(f"tasks[{index}].task_id", "must not repeat an earlier task")


class TasksReconcile(Endpoint):
    @operation(
        "reconcile_tasks",
        action=Action.TASKS_RECONCILE,
        summary="Reconcile many UNKNOWN tasks with one decision",
        description=(
            "Each task is resolved or skipped independently, in order, and you can safely repeat the request. "
            "A task is skipped if its revision has changed. SUCCEEDED skips a task with an open step, and RETRY "
            "never restarts a task whose cancellation was requested. Send the tasks in `remaining` again."
        ),
        body=ReconcileSelection,
        responses={200: Returns(ref("ReconcileResult"), "What happened to each task.")},
    )
    def post(self, request: Request) -> HttpResponse:
        body = self.body(ReconcileSelection)
        revisions = {task.task_id: int(task.revision) for task in body.tasks}
        verb = bulk_actions.Reconcile(self.actor, body.reason, Decision(body.decision))
        ends_at = time.monotonic() + WORK_SECONDS
        report = bulk_actions.run(self.principal, verb, revisions, is_over=lambda: time.monotonic() >= ends_at)
        results = report.complete().results
        resolved = [task_id for task_id, result in results.items() if result is None]
        skipped = [
            {"task_id": task_id, "code": result.code, "message": result.message}
            for task_id, result in results.items()
            if isinstance(result, OrbitError)
        ]
        remaining = list(revisions)[len(results) :]
        return self.respond({"resolved": resolved, "skipped": skipped, "remaining": remaining})
