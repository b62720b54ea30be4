"""Builds the throughput and queue wait charts, which `charts.js` draws."""

import json
from dataclasses import asdict, dataclass
from datetime import UTC
from typing import Any, Final

from django.utils import timezone
from django.utils.translation import gettext_lazy as _

from tasks_app.admin.forms.actions import StrOrPromise
from tasks_app.domain.reports.throughput import Figures, Overview
from tasks_app.instants import US_PER_MS, US_PER_SECOND, from_datetime, to_datetime
from tasks_app.observability.tallies import WAIT_BUCKETS_MS
from tasks_app.states import EventType

NO_VALUE: Final = "–"
COUNTS: Final = {
    EventType.ACCEPTED: _("Submitted"),
    EventType.STARTED: _("Started"),
    EventType.SUCCEEDED: _("Succeeded"),
    EventType.FAILED: _("Failed"),
    EventType.RETRY_SCHEDULED: _("Retried"),
}
WAITS: Final = {50: _("Wait p50"), 95: _("Wait p95")}
COLUMNS: Final = (*COUNTS.values(), *WAITS.values())

_THROUGHPUT_SERIES: Final = (
    ("accepted", "line", EventType.ACCEPTED),
    ("succeeded", "bar", EventType.SUCCEEDED),
    ("retried", "bar", EventType.RETRY_SCHEDULED),
    ("failed", "bar", EventType.FAILED),
)
_UNITS: Final = {60: _("Tasks per minute"), 600: _("Tasks per 10 minutes"), 3600: _("Tasks per hour")}
_WAIT_TICKS: Final = (
    (10, "10 ms"),
    (100, "100 ms"),
    (1_000, "1 s"),
    (10_000, "10 s"),
    (60_000, "1 min"),
    (600_000, "10 min"),
    (10_800_000, "3 h"),
)
_WAIT_TICKS_MIN: Final = 3


@dataclass(frozen=True)
class Series:
    """One value per interval; None is a gap. `name` selects the color, and `texts` replace the values in tooltips."""

    name: str
    label: str
    type: str
    values: list[int | None]
    texts: list[str] | None = None


def charts(found: Overview) -> dict[str, Any]:
    last_start, _figures = found.points[-1]
    return {
        "graphs": [_throughput_chart(found), _wait_chart(found)],
        "columns": COLUMNS,
        "rows": [
            (f"{timezone.localtime(to_datetime(at)):%m-%d %H:%M}", cells(figures))
            for at, figures in reversed(found.points)
        ],
        "until": to_datetime(last_start + found.period.span_seconds * US_PER_SECOND),
        "is_empty": not any(found.total.now.numbers),
    }


def cells(figures: Figures) -> list[str]:
    counts = [f"{figures.count_of(event):,}" for event in COUNTS]
    return [*counts, *(wait_text(figures.waited_ms(percent)) for percent in WAITS)]


def wait_text(waited_ms: int | None) -> str:
    """The histogram's last bucket has no upper bound, so its value is only a minimum."""
    if waited_ms is None:
        return NO_VALUE
    return "> 2.7 h" if waited_ms >= WAIT_BUCKETS_MS[-1] else short_duration(waited_ms)


def short_duration(ms: float) -> str:
    for unit, unit_ms in (("d", 86_400_000), ("h", 3_600_000), ("min", 60_000), ("s", 1_000)):
        if ms >= unit_ms:
            return f"{ms / unit_ms:.1f} {unit}"
    return f"{ms:.0f} ms"


def _throughput_chart(overview: Overview) -> dict[str, Any]:
    series = [
        Series(name, str(COUNTS[event]), kind, [figures.count_of(event) for _at, figures in overview.points])
        for name, kind, event in _THROUGHPUT_SERIES
    ]
    return _chart("throughput", _("Throughput"), _UNITS[overview.period.span_seconds], overview, series)


def _wait_chart(overview: Overview) -> dict[str, Any]:
    series = []
    for percent, label in ((50, _("Median (p50)")), (95, _("95th percentile (p95)"))):
        values = [figures.waited_ms(percent) for _at, figures in overview.points]
        series.append(Series(f"p{percent}", str(label), "line", values, [wait_text(value) for value in values]))
    ticks = _ticks_around([value for line in series for value in line.values if value is not None])
    return _chart("wait", _("Queue wait"), _("Time from due to started, estimated"), overview, series, logTicks=ticks)


def _ticks_around(waits: list[int]) -> tuple[tuple[int, str], ...]:
    shortest, longest = min(waits, default=0), max(waits, default=0)
    ticks_below_shortest = sum(value < shortest for value, _label in _WAIT_TICKS)
    ticks_below_longest = sum(value < longest for value, _label in _WAIT_TICKS)
    first = max(0, ticks_below_shortest - 1)
    end = max(_WAIT_TICKS_MIN, ticks_below_longest + 1)
    first = min(first, end - _WAIT_TICKS_MIN)  # A range with too few ticks is widened downwards.
    return _WAIT_TICKS[first:end]


def _chart(
    name: str, title: StrOrPromise, subtitle: StrOrPromise, overview: Overview, series: list[Series], **options: Any
) -> dict[str, Any]:
    data = {
        "times": [_wall_clock_ms(at) for at, _figures in overview.points],
        "zone": timezone.get_current_timezone_name(),
        "intervalMs": overview.period.span_seconds * 1000,
        "series": [asdict(plotted) for plotted in series],
        **options,
    }
    return {"name": name, "title": title, "subtitle": subtitle, "series": series, "json": json.dumps(data)}


def _wall_clock_ms(at_us: int) -> int:
    """Shifts a time by the offset of the site's time zone, so that the browser need not know that zone."""
    return from_datetime(timezone.localtime(to_datetime(at_us)).replace(tzinfo=UTC)) // US_PER_MS
