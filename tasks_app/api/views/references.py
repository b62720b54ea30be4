"""Lets the views below `/v1/tasks/{task_id}` accept a task's reference in place of its ID."""

from collections.abc import Callable
from functools import wraps

from django.http import HttpResponse
from rest_framework.request import Request

from tasks_app.api.endpoints import Endpoint
from tasks_app.domain.core.records import references
from tasks_app.errors import IdempotencyConflict, NotFound


def accepts_reference[View: Endpoint](
    method: Callable[[View, Request, str], HttpResponse],
) -> Callable[..., HttpResponse]:
    """Runs the method again with the task's ID if it was refused because `task_id` is a reference.

    The two look alike, and trying the ID first spares most requests the lookup.
    """

    @wraps(method)
    def with_reference(view: View, request: Request, task_id: str) -> HttpResponse:
        try:
            return method(view, request, task_id)
        except NotFound, IdempotencyConflict:
            # A repeated signal or replay that names the task by its reference causes a conflict instead of NotFound,
            # because the idempotency record of the first request has the task's own ID.
            found = references.resolve(view.principal.namespace_id, task_id)
            if found is None:
                raise
        view.resolved = {"reference": task_id, "task_id": found}
        return method(view, request, found)

    return with_reference
