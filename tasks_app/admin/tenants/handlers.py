"""The pages of task functions, and the actions that pause and resume one in all its versions."""

from typing import Any

from django.contrib import admin
from django.http import HttpRequest, HttpResponse
from django.urls import reverse
from django.utils.translation import gettext_lazy as _

from tasks_app.admin.base import OrbitModelAdmin, Route
from tasks_app.admin.display import columns
from tasks_app.admin.forms.actions import ActionForm, AdminActions, FormData, Outcome
from tasks_app.admin.tenants import function_table
from tasks_app.domain.operators.rights import Operator, Right, allowed
from tasks_app.domain.tenants import handlers
from tasks_app.models import Handler

ACTIONS = AdminActions(right=Right.PAUSE_QUEUE)


@admin.register(Handler)
class HandlerAdmin(OrbitModelAdmin):
    list_display = ("handler", "handler_version", "with_steps", "namespace")
    search_fields = ("^handler",)
    search_help_text = _("The start of a handler name")
    object_actions = ACTIONS
    panel_template = "orbit/handler.html"

    def routes(self) -> list[Route]:
        return [("functions/", self.functions_view, "tasks_app_functions")]

    def functions_view(self, request: HttpRequest) -> HttpResponse:
        self.authorize(request)
        return self.render(request, "functions.html", _("Task functions"), **function_table.context(request))

    def panel(self, target: Handler, operator: Operator) -> dict[str, Any]:
        pause = handlers.pause_of(target)
        return {
            "heading": target.handler,
            "pause": pause,
            "paused_at": None if pause is None else columns.relative_time(pause.paused_at),
            "tasks_address": function_table.tasks_address(target.namespace_id, target.handler),
        }


@ACTIONS.add(
    "pause",
    _("Pause"),
    _(
        "Workers stop starting this function, in all its versions and in every queue of its namespace. Running tasks"
        " and other functions continue, and new tasks are still accepted."
    ),
    applies_to=lambda handler: handlers.pause_of(handler) is None,
    is_dangerous=True,
)
def _pause(operator: Operator, handler: Handler, data: FormData) -> Outcome:
    principal = allowed(operator, Right.PAUSE_QUEUE, handler)
    handlers.pause(principal, handler.handler, reason=data["reason"], actor=operator.actor)
    return Outcome(_("The task function was paused."), address=reverse("admin:tasks_app_functions"))


@ACTIONS.add(
    "resume",
    _("Resume"),
    _("Workers start the tasks of this function again."),
    form=ActionForm,
    applies_to=lambda handler: handlers.pause_of(handler) is not None,
)
def _resume(operator: Operator, handler: Handler, data: FormData) -> Outcome:
    handlers.resume(allowed(operator, Right.PAUSE_QUEUE, handler), handler.handler, actor=operator.actor)
    return Outcome(_("The task function was resumed."), address=reverse("admin:tasks_app_functions"))
