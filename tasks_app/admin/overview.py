"""The live overview of the first page: how much work comes, runs and fails, with charts and a comparison by tenant."""

from collections.abc import Sequence
from itertools import zip_longest
from typing import Any, Final
from urllib.parse import urlencode

from django.db.models import QuerySet
from django.http import HttpRequest
from django.urls import reverse
from django.utils.translation import gettext_lazy as _

from tasks_app.admin.tenants import application_ids, only_own
from tasks_app.domain.reports import throughput
from tasks_app.domain.reports.throughput import Figures, Line, Overview
from tasks_app.instants import US_PER_MS, duration_text, to_datetime
from tasks_app.models import Application, Queue
from tasks_app.states import EventType

WIDTH: Final = 300
HEIGHT: Final = 60
LINES_MAX: Final = 12
CALM_WAIT_MS: Final = 10_000  # shorter waits, and changes among them, are no trouble
GROUPS: Final = {"application": _("Application"), "queue": _("Queue"), "handler": _("Handler")}
PERIODS: Final = {"hour": _("Last hour"), "day": _("Last day"), "week": _("Last week")}
RATES: Final = {
    "accepted": _("Accepted"),
    "started": _("Started"),
    "succeeded": _("Succeeded"),
    "failed": _("Failed"),
    "retry_scheduled": _("Retried"),
}


def overview(request: HttpRequest) -> dict[str, Any]:
    """The context of `orbit/overview.html` for the query string: `period`, `by`, and one `application` or `queue`."""
    asked = request.GET
    period = next((one for one in throughput.PERIODS if one.name == asked.get("period")), throughput.PERIODS[0])
    by = asked["by"] if asked.get("by") in GROUPS else "application"
    chosen = {name: value for name in ("application", "queue") if (value := asked.get(name))}
    found = throughput.overview(
        period,
        by=by,
        tenants=application_ids(request),
        application_id=chosen.get("application"),
        queue_id=chosen.get("queue"),
    )

    def address(**changes: str) -> str:
        return "?" + urlencode({"period": period.name, "by": by, **chosen, **changes})

    def row(line: Line) -> dict[str, Any]:
        """Its link leads from an application to its queues, on to their handlers, and on to their tasks."""
        if by == "application":
            link = address(by="queue", application=line.identity)
        elif by == "queue":
            link = address(by="handler", queue=line.identity)
        else:
            link = f"{reverse('admin:tasks_app_task_changelist')}?{urlencode({'handler_name': line.identity})}"
        titles = [*RATES.values(), _("Half waited up to"), _("95 of 100 waited up to")]
        week_before = [] if line.before is None else _cells(line.before)
        return {"name": line.name, "address": link, "cells": list(zip_longest(titles, _cells(line.now), week_before))}

    return {
        "periods": [(title, address(period=name), name == period.name) for name, title in PERIODS.items()],
        "groups": [(title, address(by=name), name == by) for name, title in GROUPS.items()],
        "group_title": GROUPS[by],
        "only": _name_of(request, chosen),
        "all_address": "?" + urlencode({"period": period.name}),
        "charts": charts(found),
        "titles": RATES.values(),
        "rows": [(to_datetime(at), *_cells(figures)) for at, figures in reversed(found.points)],
        "lines": [row(line) for line in found.lines[:LINES_MAX]],
        "more_lines": max(0, len(found.lines) - LINES_MAX),
        "is_empty": not any(found.total.now.numbers),
        "latest": found.latest,
    }


def trend(now: Figures, before: Figures, unknown: tuple[int, int] = (0, 0)) -> dict[str, Any]:
    """Whether things are getting better, with the figures. `unknown`: new unknown outcomes, now and before.

    Only a change beyond chance counts: one after none does, thirteen after ten does not.
    """
    failed = (now.count_of(EventType.FAILED), before.count_of(EventType.FAILED))
    bad, bad_before = (sum(pair) for pair in zip(failed, unknown, strict=True))
    is_sure = bad != bad_before and (bad - bad_before) ** 2 >= bad + bad_before
    waited, waited_before = (one.waited_ms(95) for one in (now, before))
    accepted = now.count_of(EventType.ACCEPTED)
    is_stuck = accepted > 0 and now.count_of(EventType.STARTED) == 0
    is_slower = waited is not None and waited > 2 * max(CALM_WAIT_MS, waited_before or 0)
    is_quicker = waited is not None and (waited_before or 0) > 2 * max(CALM_WAIT_MS, waited)
    if is_stuck or is_slower or (is_sure and bad > bad_before):
        words = _("No, it gets worse")
    elif is_sure or is_quicker:
        words = _("Yes")
    else:
        words = _("About the same")
    failures = _("Failed in %(minutes)s minutes: %(now)s, in those before: %(before)s.")
    figures = [failures % {"minutes": round(now.minutes), "now": failed[0], "before": failed[1]}]
    if any(unknown):
        became_unknown = _("Outcomes that became unknown: %(now)s, before: %(before)s.")
        figures.append(became_unknown % {"now": unknown[0], "before": unknown[1]})
    waits = {"now": wait_text(waited), "before": wait_text(waited_before)}
    if is_stuck:
        figures.append(_("Accepted: %(now)s, and none was started.") % {"now": accepted})
    elif waited is not None and waited_before is not None:
        figures.append(_("95 of 100 waited up to %(now)s, before: %(before)s.") % waits)
    elif waited is not None:
        figures.append(_("95 of 100 waited up to %(now)s.") % waits)
    return {"words": words, "figures": figures}


def charts(found: Overview) -> list[dict[str, Any]]:
    """What `orbit/charts.html` draws: one chart for each rate, one for waits."""
    return [*(_rate_chart(name, title, found) for name, title in RATES.items()), _wait_chart(found)]


def rate_text(per_minute: float) -> str:
    if per_minute >= 10 or per_minute == 0:
        return f"{per_minute:.0f}"
    if per_minute >= 1:
        return f"{per_minute:.1f}"
    return f"{per_minute:.2f}" if per_minute >= 0.01 else "< 0.01"


def wait_text(waited_ms: int | None) -> str:
    return "–" if waited_ms is None else duration_text(waited_ms * US_PER_MS)


def curve(values: Sequence[float], highest: float) -> str:
    """The points of an SVG polyline from left to right, scaled to `highest`."""
    step = WIDTH / max(1, len(values) - 1)
    return " ".join(f"{place * step:.1f},{_y(value, highest)}" for place, value in enumerate(values))


def _y(value: float, highest: float) -> str:
    return f"{HEIGHT - (HEIGHT - 2) * value / highest if highest else HEIGHT:.1f}"


def _rate_chart(name: str, title: Any, found: Overview) -> dict[str, Any]:
    values = [figures.per_minute[name] for _at, figures in found.points]
    before = None if found.total.before is None else found.total.before.per_minute[name]
    highest = max(*values, before or 0.0)
    return {
        "title": title,
        "now": rate_text(found.total.now.per_minute[name]),
        "unit": _("a minute"),
        "before": None if before is None else rate_text(before),
        "curves": [(name, curve(values, highest))],
        "before_at": None if before is None or not highest else _y(before, highest),
        "highest": rate_text(highest),
    }


def _wait_chart(found: Overview) -> dict[str, Any]:
    half, most = ([figures.waited_ms(percent) or 0 for _at, figures in found.points] for percent in (50, 95))
    now, before = found.total.now, found.total.before
    return {
        "title": _("Waited: half, 95 of 100"),
        "now": f"{wait_text(now.waited_ms(50))}, {wait_text(now.waited_ms(95))}",
        "before": None if before is None else f"{wait_text(before.waited_ms(50))}, {wait_text(before.waited_ms(95))}",
        "curves": [("waited", curve(half, max(most))), ("waited-most", curve(most, max(most)))],
        "highest": wait_text(max(most)),
    }


def _cells(figures: Figures) -> list[str]:
    rates = figures.per_minute
    return [*(rate_text(rates[name]) for name in RATES), *(wait_text(figures.waited_ms(part)) for part in (50, 95))]


def _name_of(request: HttpRequest, chosen: dict[str, str]) -> str:
    """The name of the chosen queue or application; empty for one of another tenant."""
    if "queue" in chosen:
        rows: QuerySet[Any] = Queue.objects.filter(pk=chosen["queue"])
    else:
        rows = Application.objects.filter(pk=chosen.get("application"))
    return str(only_own(request, rows, "application_id").first() or "")
