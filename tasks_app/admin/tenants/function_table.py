"""Builds the table of task functions: the counts and run times of each over a period."""

from collections.abc import Callable
from typing import Final, NamedTuple
from urllib.parse import urlencode

from django.core.paginator import Paginator
from django.http import HttpRequest
from django.urls import reverse
from django.utils import timezone
from django.utils.translation import gettext_lazy as _

from tasks_app.admin.access.tenant_scope import application_ids
from tasks_app.admin.dashboard.charts import NO_VALUE, short_duration
from tasks_app.admin.dashboard.overview import PERIODS
from tasks_app.admin.forms.actions import StrOrPromise
from tasks_app.admin.lists.filters import CREATED_WITHIN_SECONDS
from tasks_app.domain.reports import functions, throughput
from tasks_app.domain.reports.functions import Function
from tasks_app.instants import to_datetime
from tasks_app.observability.tallies import RUN_BUCKETS_MS

ROWS_PER_PAGE: Final = 50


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


def context(request: HttpRequest) -> dict[str, object]:
    period = _PERIODS.get(request.GET.get("period", ""), _PERIODS["day"])
    sort = request.GET.get("sort", "")
    sort = sort if sort in COLUMNS or sort == "name" else "count"
    search, only_paused = request.GET.get("q", "").strip(), request.GET.get("paused") == "1"
    report = functions.report(period, application_ids(request))
    matches = [function for function in report.functions if search.casefold() in function.name.casefold()]
    if only_paused:
        matches = [function for function in matches if function.is_paused]
    # Sorting is stable, so this order by name also breaks the ties of the second sort.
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
    query = {"namespace__namespace_id__exact": namespace_id, "handler_name": name}
    return f"{reverse('admin:tasks_app_task_changelist')}?{urlencode(query)}"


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
