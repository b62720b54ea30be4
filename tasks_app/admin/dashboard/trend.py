"""Decides whether failures and queue waits are getting better or worse, for the dashboard."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final

from django.utils.translation import gettext_lazy as _

from tasks_app.admin.dashboard.charts import COUNTS, WAITS, wait_text
from tasks_app.domain.reports import throughput
from tasks_app.domain.reports.attention import AGED_MAX, Tenants
from tasks_app.domain.reports.throughput import Figures
from tasks_app.observability.tallies import MINUTE_US
from tasks_app.states import EventType

HARMLESS_WAIT_MS: Final = 10_000
_LABELS: Final = {"worse": _("Getting worse"), "better": _("Improving"), "stable": _("Stable")}


@dataclass(frozen=True)
class Count:
    """A count, which is shown with a plus sign if the real number may be higher."""

    value: int = 0
    is_minimum: bool = False

    def __str__(self) -> str:
        return f"{self.value:,}+" if self.is_minimum else f"{self.value:,}"


def current_trend(tenants: Tenants, unknown_times: Sequence[int], now_us: int) -> dict[str, Any]:
    """Compares the last 30 minutes with the 30 before, whichever period the charts show.

    `unknown_times` are the times, in microseconds, at which the most recent unknown outcomes arose.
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
    ages = [max(0, now_us - at) / MINUTE_US for at in times]

    def between(start: float, end: float) -> Count:
        # If the list was cut off before the window's far end, some of the missing times may belong to this window.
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
    if is_slower and before.waited_ms(95) is None:  # No task started, so there is nothing to compare with.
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
