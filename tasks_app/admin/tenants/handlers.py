"""The admin pages and actions of task functions, with their counts and run times."""

from collections.abc import Callable
from typing import Any, Final, NamedTuple

from django.contrib import admin
from django.core.paginator import Paginator
from django.http import HttpRequest, HttpResponse
from django.urls import reverse
from django.utils import timezone
from django.utils.translation import gettext_lazy as _

from tasks_app.admin.access import application_ids
from tasks_app.admin.base import OrbitModelAdmin, Route
from tasks_app.admin.dashboard.charts import NO_VALUE, short_duration
from tasks_app.admin.dashboard.overview import PERIODS
from tasks_app.admin.display import columns
from tasks_app.admin.forms.actions import ActionForm, AdminActions, FormData, Outcome, StrOrPromise
from tasks_app.admin.links import task_list_address
from tasks_app.admin.lists.filters import CREATED_WITHIN_SECONDS
from tasks_app.domain import audit
from tasks_app.domain.operators.rights import Operator, Right, allowed
from tasks_app.domain.reports import throughput
from tasks_app.domain.reports.throughput import Function
from tasks_app.domain.tenants import handlers
from tasks_app.instants import to_datetime
from tasks_app.models import Handler
from tasks_app.observability.tallies import RUN_BUCKETS_MS

ACTIONS = AdminActions(right=Right.PAUSE_QUEUE)

ROWS_PER_PAGE: Final = 50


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
        return self.render(request, "functions.html", _("Task functions"), **table_context(request))

    def panel(self, target: Handler, operator: Operator) -> dict[str, Any]:
        pause = handlers.pause_of(target)
        return {
            "heading": target.handler,
            "pause": pause,
            "paused_at": None if pause is None else columns.relative_time(pause.paused_at),
            "tasks_address": tasks_address(target.namespace_id, target.handler),
        }


@ACTIONS.add(
    "pause",
    _("Pause"),
    _(
        "Workers stop starting this function, in all its versions and in every queue of its namespace. Running tasks"
        " and other functions continue, and new tasks are still accepted."
    ),
    applies_to=lambda handler: handlers.pause_of(handler) is None,
    seen=lambda handler: audit.latest_id(handlers.history(handler, "handler.resume")),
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
    seen=lambda handler: audit.latest_id(handlers.history(handler, "handler.pause")),
)
def _resume(operator: Operator, handler: Handler, data: FormData) -> Outcome:
    handlers.resume(allowed(operator, Right.PAUSE_QUEUE, handler), handler.handler, actor=operator.actor)
    return Outcome(_("The task function was resumed."), address=reverse("admin:tasks_app_functions"))


class Column(NamedTuple):
    title: StrOrPromise
    value: Callable[[Function], int | None]


class Cell(NamedTuple):
    title: StrOrPromise
    text: str
    address: str = ""


COLUMNS: Final = {
    "count": Column(_("Tasks"), lambda function: function.accepted),
    "failed": Column(_("Failed"), lambda function: function.failed),
    "unknown": Column(_("Unknown outcomes"), lambda function: function.unknown),
    "p50": Column(_("Run time p50"), lambda function: function.p50_ms),
    "p95": Column(_("Run time p95"), lambda function: function.p95_ms),
}
_PERIODS: Final = {period.name: period for period in throughput.PERIODS}
_CREATED_WITHIN: Final = {seconds: name for name, seconds in CREATED_WITHIN_SECONDS.items()}


def table_context(request: HttpRequest) -> dict[str, object]:
    period = _PERIODS.get(request.GET.get("period", ""), _PERIODS["day"])
    sort = request.GET.get("sort", "")
    sort = sort if sort in COLUMNS or sort == "name" else "count"
    search, only_paused = request.GET.get("q", "").strip(), request.GET.get("paused") == "1"
    report = throughput.function_report(period, application_ids(request))
    matches = [function for function in report.functions if search.casefold() in function.name.casefold()]
    if only_paused:
        matches = [function for function in matches if function.is_paused]
    matches.sort(key=lambda function: (function.name, function.handler_ref))
    if sort in COLUMNS:
        matches.sort(key=lambda function: COLUMNS[sort].value(function) or 0, reverse=True)
    page = Paginator(matches, ROWS_PER_PAGE).get_page(request.GET.get("page"))
    return {
        "periods": PERIODS,
        "period": period.name,
        "since": f"{timezone.localtime(to_datetime(report.since)):%Y-%m-%d %H:%M %Z}",
        "columns": {name: column.title for name, column in COLUMNS.items()},
        "sort": sort,
        "search": search,
        "only_paused": only_paused,
        "page": page,
        "rows": [(function, _cells(function, period)) for function in page],
    }


def tasks_address(namespace_id: str, name: str) -> str:
    return task_list_address(namespace__namespace_id__exact=namespace_id, handler_name=name)


def _cells(function: Function, period: throughput.Period) -> list[Cell]:
    # A task may fail long after it was created, so only the first link is limited to the period.
    tasks = tasks_address(function.namespace.pk, function.name)
    return [
        Cell(COLUMNS["count"].title, f"{function.accepted:,}", f"{tasks}&made={_CREATED_WITHIN[period.seconds]}"),
        Cell(COLUMNS["failed"].title, f"{function.failed:,}", f"{tasks}&state__exact=FAILED"),
        Cell(COLUMNS["unknown"].title, f"{function.unknown:,}", f"{tasks}&attention=UNKNOWN"),
        Cell(COLUMNS["p50"].title, _run_time(function.p50_ms)),
        Cell(COLUMNS["p95"].title, _run_time(function.p95_ms)),
    ]


def _run_time(ms: int | None) -> str:
    if ms is None:
        return NO_VALUE
    # Run times come from a histogram, which cannot tell apart the times beyond its last bucket.
    return f"> {short_duration(ms)}" if ms >= RUN_BUCKETS_MS[-1] else short_duration(ms)
