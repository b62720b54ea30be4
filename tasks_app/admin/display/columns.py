"""Reusable cells for admin lists: relative times, and long text that cannot widen a table."""

from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any

from django.contrib import admin
from django.db.models import Model
from django.utils import timezone
from django.utils.html import format_html
from django.utils.safestring import SafeString
from django.utils.translation import gettext

from tasks_app.admin.links import task_address
from tasks_app.instants import US_PER_SECOND, format_rfc3339, from_datetime, process_now_us

EMPTY = "–"
# Orbit stores "never" as a time on this day. Converting that to a time zone east of UTC could give the year 10000,
# which Python cannot represent, so such times stay in UTC.
_LAST_DAY = datetime(9999, 12, 31, tzinfo=UTC)
_SECOND_DAY = datetime(1, 1, 2, tzinfo=UTC)  # The same holds before this one.


def time_column(field: str, label: Any) -> Callable[..., str]:
    @admin.display(description=label)
    def column(model_admin: Any, row: Any) -> str:
        return relative_time(getattr(row, field), getattr(row, "listed_at_us", None))

    return column


def text_column(field: str, label: Any) -> Callable[..., str]:
    @admin.display(description=label)
    def column(model_admin: Any, row: Any) -> str:
        return clipped(getattr(row, field))

    return column


def relative_time(at: datetime | None, now_us: int | None = None) -> str:
    if at is None:
        return EMPTY
    text = relative_text(from_datetime(at), process_now_us() if now_us is None else now_us)
    exact = exact_time(at)
    return format_html('<time class="orbit-time" datetime="{}" title="{}">{}</time>', format_rfc3339(at), exact, text)


def exact_time(at: datetime) -> str:
    return f"{timezone.localtime(at) if _fits_every_zone(at) else at:%Y-%m-%d %H:%M:%S %Z}"


def _fits_every_zone(at: datetime) -> bool:
    return _SECOND_DAY <= at < _LAST_DAY


class _UtcTime(datetime):
    convert_to_local_time = False


def keep_last_day_in_utc(row: Model) -> None:
    """Keeps templates from converting a row's times on the first or the last day of the calendar."""
    for name, value in vars(row).items():
        if isinstance(value, datetime) and not _fits_every_zone(value):
            vars(row)[name] = _UtcTime.combine(value.date(), value.timetz())


def relative_text(at_us: int, now_us: int) -> str:
    seconds = abs(at_us - now_us) // US_PER_SECOND
    if seconds < 1:
        return gettext("just now")
    pattern = gettext("in %(time)s") if at_us > now_us else gettext("%(time)s ago")
    return pattern % {"time": _rounded_down(seconds)}


def _rounded_down(seconds: int) -> str:
    if seconds < 60:
        return gettext("%(count)d s") % {"count": seconds}
    if seconds < 2 * 3600:
        return gettext("%(count)d min") % {"count": seconds // 60}
    if seconds < 2 * 86_400:
        return gettext("%(count)d h") % {"count": seconds // 3600}
    return gettext("%(count)d days") % {"count": seconds // 86_400}


def shortened(text: str, characters: int) -> str:
    return text if len(text) <= characters else text[: characters - 1] + "…"


def clipped(text: object) -> SafeString:
    if text is None or text == "":
        return SafeString(EMPTY)
    return format_html('<span class="orbit-truncate orbit-clip" title="{0}">{0}</span>', text)


def badge(tone: str, label: object) -> SafeString:
    """`tone` is neutral, info, success, warning or danger."""
    return format_html('<span class="orbit-badge orbit-badge-{}">{}</span>', tone, label)


def two_lines(first: str | None, second: str | None) -> SafeString:
    lines = format_html('<span class="orbit-line-main">{}</span>', clipped(first))
    if second:
        lines += format_html('<span class="orbit-line-more">{}</span>', clipped(second))
    return format_html('<span class="orbit-lines">{}</span>', lines)


def task_link(task_id: str | None, handler: str | None) -> str:
    """`handler` is None if the task has been deleted."""
    if task_id is None or handler is None:
        return clipped(task_id)
    lines = two_lines(handler, task_id)
    return format_html('<a class="orbit-task-link" href="{}">{}</a>', task_address(task_id), lines)
