"""The dashboard's figures: totals, charts, and a breakdown by application, queue or handler."""

from dataclasses import dataclass, replace
from typing import Any, Final
from urllib.parse import urlencode

from django.core.paginator import Paginator
from django.db.models import QuerySet, Sum
from django.http import HttpRequest
from django.urls import reverse
from django.utils.translation import gettext_lazy as _

from tasks_app.admin.access.tenant_scope import application_ids, filter_by_tenant
from tasks_app.admin.dashboard.charts import COLUMNS, COUNTS, NO_VALUE, cells, charts, wait_text
from tasks_app.admin.forms.actions import StrOrPromise
from tasks_app.domain.reports import attention, queue_waits, throughput
from tasks_app.domain.reports.throughput import Figures, ReportLine
from tasks_app.ids import is_id
from tasks_app.models import Application, Queue
from tasks_app.states import EventType

ROWS_PER_PAGE: Final = 12
GROUPS: Final = {"application": _("Application"), "queue": _("Queue"), "handler": _("Handler")}
PERIODS: Final = {"hour": _("Last hour"), "day": _("Last 24 hours"), "week": _("Last 7 days")}


@dataclass(frozen=True)
class Selection:
    """What the query string selects. `scope` is one of the user's applications or queues; None means all."""

    period: throughput.Period
    by: str
    scope: Application | Queue | None

    @property
    def application_id(self) -> str | None:
        return self.scope.pk if isinstance(self.scope, Application) else None

    @property
    def queue_id(self) -> str | None:
        return self.scope.pk if isinstance(self.scope, Queue) else None

    def address(self, **changes: str | int | None) -> str:
        scope = {"application": self.application_id, "queue": self.queue_id}
        query = {"period": self.period.name, "by": self.by, **scope, **changes}
        return "?" + urlencode({name: value for name, value in query.items() if value is not None})


@dataclass(frozen=True)
class Stat:
    label: StrOrPromise
    value: str
    note: StrOrPromise
    address: str = ""


def overview(request: HttpRequest) -> dict[str, Any]:
    selection = _selection(request)
    report = throughput.overview(
        selection.period,
        by=selection.by,
        tenants=application_ids(request),
        application_id=selection.application_id,
        queue_id=selection.queue_id,
    )
    wants_scope = bool(request.GET.get("queue") or request.GET.get("application"))
    return {
        "periods": [
            (title, selection.address(period=name), name == selection.period.name) for name, title in PERIODS.items()
        ],
        "scope": str(selection.scope or ""),
        "scope_is_missing": wants_scope and selection.scope is None,
        "all_address": replace(selection, by="application", scope=None).address(),
        "stats": [*_current_stats(request, selection), *_period_stats(selection, report.total)],
        "charts": charts(report),
        "breakdown": _breakdown(selection, report.lines, request.GET.get("page")),
    }


def _selection(request: HttpRequest) -> Selection:
    query = request.GET
    period = next((known for known in throughput.PERIODS if known.name == query.get("period")), throughput.PERIODS[0])
    by = query["by"] if query.get("by") in GROUPS else "application"
    rows: QuerySet[Any] = Queue.objects.all() if query.get("queue") else Application.objects.all()
    scope_id = query.get("queue") or query.get("application")
    # MariaDB refuses to compare an id column with non-ASCII text, so only well-formed ids are looked up.
    scope = filter_by_tenant(request, rows.filter(pk=scope_id), "application_id").first() if is_id(scope_id) else None
    return Selection(period, by, scope)


def _current_stats(request: HttpRequest, selection: Selection) -> list[Stat]:
    """Reads the queues' counters. Retrying tasks have no counter, so they are counted in an index."""
    queues = filter_by_tenant(request, Queue.objects.all(), "application_id")
    if selection.application_id:
        queues = queues.filter(application_id=selection.application_id)
    if selection.queue_id:
        queues = queues.filter(pk=selection.queue_id)
    totals = queues.aggregate(all_running=Sum("running", default=0), all_unfinished=Sum("unfinished", default=0))
    retrying = queue_waits.count_retrying(list(queues.filter(unfinished__gt=0).values_list("pk", flat=True)))

    def address(question: str) -> str:
        """Returns "" for an application, because the task list cannot filter by one and would show too many tasks."""
        # `question` is the task list's "Condition" filter. Its value "held" means running or reserved.
        return "" if selection.application_id else _tasks_address(selection, question=question)

    return [
        Stat(_("Running"), f"{totals['all_running']:,}", _("Right now"), address("held")),
        Stat(_("Retrying"), queue_waits.count_text(retrying), _("Right now"), address("retrying")),
        Stat(_("Unfinished"), f"{totals['all_unfinished']:,}", _("Including scheduled")),
    ]


def _period_stats(selection: Selection, total: ReportLine) -> list[Stat]:
    def count(event: EventType, note: StrOrPromise) -> Stat:
        return Stat(COUNTS[event], f"{total.now.count_of(event):,}", note)

    def compared(event: EventType) -> Stat:
        change = _change(total, event)
        return count(event, _("%(change)s vs. last week") % {"change": change} if change else period)

    period = PERIODS[selection.period.name]
    rate = failure_rate(total.now)
    median = _("Median: %(wait)s") % {"wait": wait_text(total.now.waited_ms(50))}
    return [
        compared(EventType.ACCEPTED),
        compared(EventType.SUCCEEDED),
        count(EventType.FAILED, _("%(rate)s failure rate") % {"rate": rate} if rate else period),
        Stat(_("Queue wait (p95)"), wait_text(total.now.waited_ms(95)), median),
    ]


def failure_rate(figures: Figures) -> str:
    failed = figures.count_of(EventType.FAILED)
    finished = failed + figures.count_of(EventType.SUCCEEDED)
    if not finished:
        return ""
    return "< 0.1%" if 0 < failed / finished < 0.001 else f"{failed / finished:.1%}"


def _change(line: ReportLine, event: EventType) -> str:
    """Formats the change since the same period a week earlier, or returns "" if that had no such events.

    The earlier period is counted in whole hours, so this compares rates instead of counts.
    """
    if line.before is None or not line.before.count_of(event):
        return ""
    ratio = line.now.per_minute[event.lower()] / line.before.per_minute[event.lower()]
    if ratio >= 10:
        return f"{ratio:,.0f}×"
    percent = round(100 * (ratio - 1))
    return f"{percent:+}%" if percent else "±0%"


def _breakdown(selection: Selection, lines: list[ReportLine], page_number: str | None) -> dict[str, Any]:
    page = Paginator(lines, ROWS_PER_PAGE).get_page(page_number)
    full_names = {}
    if selection.by == "queue":  # queues of different namespaces often have the same name
        queues = attention.loads_of(Queue.objects.filter(pk__in=[line.identity for line in page]))
        full_names = {queue.queue_id: queue.name for queue in queues}
    columns = (*COLUMNS, _("Failure rate"), _("Submitted vs. last week"))

    def row(line: ReportLine) -> dict[str, Any]:
        values = [*cells(line.now), failure_rate(line.now) or NO_VALUE, _change(line, EventType.ACCEPTED) or NO_VALUE]
        return {
            "name": full_names.get(line.identity, line.name),
            "address": _drill_down_address(selection, line),
            "cells": list(zip(columns, values, strict=True)),
        }

    return {
        "groups": [(title, selection.address(by=name), name == selection.by) for name, title in GROUPS.items()],
        "group_title": GROUPS[selection.by],
        "columns": columns,
        "rows": [row(line) for line in page],
        "page": page,
        "previous": selection.address(page=page.number - 1) if page.has_previous() else "",
        "next": selection.address(page=page.number + 1) if page.has_next() else "",
    }


def _drill_down_address(selection: Selection, line: ReportLine) -> str:
    if selection.by == "application":
        return selection.address(by="queue", application=line.identity, queue=None)
    if selection.by == "queue":
        return selection.address(by="handler", application=None, queue=line.identity)
    return _tasks_address(selection, handler_name=line.identity)


def _tasks_address(selection: Selection, **filters: str) -> str:
    if selection.queue_id:
        filters["queue__queue_id__exact"] = selection.queue_id
    return f"{reverse('admin:tasks_app_task_changelist')}?{urlencode(filters)}"
