"""The dashboard's figures: totals, trends, and a breakdown by application, queue or handler."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any, Final
from urllib.parse import urlencode

from django.core.paginator import Paginator
from django.db.models import QuerySet, Sum
from django.http import HttpRequest
from django.utils.translation import gettext_lazy as _

from tasks_app.admin.access import application_ids, filter_by_tenant
from tasks_app.admin.dashboard.charts import COLUMNS, COUNTS, NO_VALUE, WAITS, cells, charts, wait_text
from tasks_app.admin.forms.actions import StrOrPromise
from tasks_app.admin.links import task_list_address
from tasks_app.domain.reports import attention, statistics, throughput
from tasks_app.domain.reports.attention import AGED_MAX, Tenants
from tasks_app.domain.reports.throughput import Figures, ReportLine
from tasks_app.ids import is_id
from tasks_app.models import Application, Queue
from tasks_app.observability.tallies import MINUTE_US
from tasks_app.states import EventType

ROWS_PER_PAGE: Final = 12
GROUPS: Final = {"application": _("Application"), "queue": _("Queue"), "handler": _("Handler")}
PERIODS: Final = {"hour": _("Last hour"), "day": _("Last 24 hours"), "week": _("Last 7 days")}

HARMLESS_WAIT_MS: Final = 10_000  # The trend treats any shorter queue wait as this long.
_LABELS: Final = {"worse": _("Getting worse"), "better": _("Improving"), "stable": _("Stable")}


@dataclass(frozen=True)
class Selection:
    """What the query string selects. `scope` is one of the user's applications or queues; None means all."""

    period: throughput.Period
    by: str  # what the breakdown groups by: a key of GROUPS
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
    retrying = statistics.count_retrying(list(queues.filter(unfinished__gt=0).values_list("pk", flat=True)))

    def address(question: str) -> str:
        """Returns "" for an application, because the task list cannot filter by one and would show too many tasks."""
        # `question` is the task list's "Condition" filter. Its value "held" means running or reserved.
        return "" if selection.application_id else _tasks_address(selection, question=question)

    return [
        Stat(_("Running"), f"{totals['all_running']:,}", _("Right now"), address("held")),
        Stat(_("Retrying"), statistics.count_text(retrying), _("Right now"), address("retrying")),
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
    return task_list_address(**filters)


@dataclass(frozen=True)
class Count:
    value: int = 0
    is_minimum: bool = False

    def __str__(self) -> str:
        return f"{self.value:,}+" if self.is_minimum else f"{self.value:,}"


def current_trend(tenants: Tenants, unknown_times: Sequence[int], now_us: int) -> dict[str, Any]:
    """Compares the last 30 minutes with the 30 before, whichever period the charts show.

    `unknown_times` are when the most recent unknown outcomes arose.
    """
    # The first period is the last hour, and `latest` returns its two halves.
    now, before = throughput.overview(throughput.PERIODS[0], by="application", tenants=tenants).latest
    return trend(now, before, _recent_counts(unknown_times, now_us=now_us, minutes=now.minutes))


def trend(now: Figures, before: Figures, unknown: tuple[Count, Count]) -> dict[str, Any]:
    unknown_now, unknown_before = unknown
    direction, reasons = _direction(now, before, unknown)
    events = (EventType.ACCEPTED, EventType.STARTED, EventType.FAILED)
    rows = [(COUNTS[event], f"{now.count_of(event):,}", f"{before.count_of(event):,}") for event in events]
    rows.append((_("Unknown outcomes"), str(unknown_now), str(unknown_before)))
    rows.append((WAITS[95], wait_text(now.waited_ms(95)), wait_text(before.waited_ms(95))))
    label = _LABELS[direction]
    return {"direction": direction, "label": label, "reasons": reasons, "minutes": round(now.minutes), "rows": rows}


def _recent_counts(times: Sequence[int], *, now_us: int, minutes: float) -> tuple[Count, Count]:
    """Counts the `times` in the last `minutes`, and in as many minutes before those."""
    ages = [max(0, now_us - at) / MINUTE_US for at in times]

    def between(start: float, end: float) -> Count:
        # `times` has only the newest `AGED_MAX`. If they stop before the window's far end, the window may have more.
        may_have_more = len(ages) >= AGED_MAX and max(ages) < end
        return Count(sum(start <= age < end for age in ages), may_have_more)

    return between(0, minutes), between(minutes, 2 * minutes)


def _direction(now: Figures, before: Figures, unknown: tuple[Count, Count]) -> tuple[str, list[str]]:
    unknown_now, unknown_before = unknown
    errors = now.count_of(EventType.FAILED) + unknown_now.value
    errors_before = before.count_of(EventType.FAILED) + unknown_before.value
    # The difference of two random counts has a variance of about their sum. A change of less than one standard
    # deviation is noise. So a rise from 0 to 1 is a change, but a rise from 10 to 13 is not.
    errors_changed = errors != errors_before and (errors - errors_before) ** 2 >= errors + errors_before
    waited, waited_before = now.waited_ms(95), before.waited_ms(95) or 0
    is_stalled = now.count_of(EventType.ACCEPTED) > 0 and now.count_of(EventType.STARTED) == 0
    is_slower = waited is not None and waited > 2 * max(HARMLESS_WAIT_MS, waited_before)
    is_faster = waited is not None and waited_before > 2 * max(HARMLESS_WAIT_MS, waited)
    reasons = []
    if is_stalled:
        reasons.append(str(_("Tasks are submitted, but none start.")))
    if is_slower and before.waited_ms(95) is None:  # No task started in the earlier window.
        reasons.append(_("Queue wait (p95) is %(wait)s.") % {"wait": wait_text(waited)})
    elif is_slower:
        reasons.append(str(_("Queue wait (p95) has more than doubled.")))
    if errors_changed and errors > errors_before:
        counts = {
            "now": Count(errors, unknown_now.is_minimum),
            "before": Count(errors_before, unknown_before.is_minimum),
        }
        reasons.append(_("Failures and unknown outcomes rose from %(before)s to %(now)s.") % counts)
    if reasons:
        return "worse", reasons
    if errors_changed or is_faster:
        return "better", []
    return "stable", []
