"""The schedule of a plan on the admin site: its form fields, its description and the preview of its next times."""

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime
from functools import reduce
from typing import Any, Final

from django import forms
from django.utils.dates import MONTHS, WEEKDAYS
from django.utils.timezone import get_current_timezone_name
from django.utils.translation import gettext, ngettext
from django.utils.translation import gettext_lazy as _
from unfold.widgets import UnfoldAdminTextInputWidget

from tasks_app import limits
from tasks_app.admin.forms import fields
from tasks_app.admin.forms.fields import Duration, in_largest_unit
from tasks_app.contract.cron import standard_form
from tasks_app.databases.transactions import database_now_us
from tasks_app.domain.plans import plans
from tasks_app.domain.plans.schedule import BadSchedule, Cron, Interval, Schedule, next_fire_times
from tasks_app.instants import from_datetime, to_datetime
from tasks_app.models import Plan

CRON, INTERVAL = "cron", "interval"
# Translated messages for a BadSchedule error. Each key is the end of its English message, which is mostly cronsim's.
_CRON_ERRORS: Final = {
    "Bad minute": _("The minute field is not valid. Use 0 to 59."),
    "Bad hour": _("The hour field is not valid. Use 0 to 23."),
    "Bad day-of-month": _("The day of month field is not valid. Use days that exist in the chosen months."),
    "Bad month": _("The month field is not valid. Use 1 to 12, or JAN to DEC."),
    "Bad day-of-week": _("The day of week field is not valid. Use 0 to 7, or SUN to SAT."),
    "never matches any date": _("This expression never matches a date."),
}
_CRON_SHAPE_ERROR: Final = _("Enter five fields separated by spaces, such as 0 3 * * *, or a shortcut such as @daily.")

_DAYS: Final = (WEEKDAYS[6], *(WEEKDAYS[day] for day in range(6)))  # from Sunday, as in cron
_NTH_WEEKDAY: Final = re.compile(r"(\w+)(?:L|#0*([1-5]))")  # "FRIL" is the last Friday, "FRI#2" the second
HOURS_MAX: Final = 9  # the most hours that a description lists one by one
_DAY_NAMES: Final = ("SUN", "MON", "TUE", "WED", "THU", "FRI", "SAT")
_MONTH_NAMES: Final = ("JAN", "FEB", "MAR", "APR", "MAY", "JUN", "JUL", "AUG", "SEP", "OCT", "NOV", "DEC")


@dataclass(frozen=True)
class Upcoming:
    description: str
    timezone: str | None
    # each with its local time, if the schedule has another time zone than the site
    times: Sequence[tuple[datetime, str | None]]

    @classmethod
    def of(cls, schedule: Schedule, times: Iterable[int]) -> Upcoming:
        if isinstance(schedule, Interval) or schedule.timezone.upper() == get_current_timezone_name().upper():
            return cls(describe(schedule), None, [(to_datetime(at), None) for at in times])
        # Local times are formatted here, because templates convert every datetime to the site's time zone.
        both = [(to_datetime(at), f"{schedule.local_time(at):%Y-%m-%d %H:%M}") for at in times]
        return cls(describe(schedule), schedule.timezone, both)


def describe(schedule: Schedule) -> str:
    if isinstance(schedule, Interval):
        return _interval_in_words(schedule.interval_ms)
    return f"{cron_in_words(schedule.expression)} ({schedule.timezone})"


def _interval_in_words(ms: int) -> str:
    count, unit = in_largest_unit(ms)
    phrases = {
        "d": ngettext("every %(count)s day", "every %(count)s days", count),
        "h": ngettext("every %(count)s hour", "every %(count)s hours", count),
        "m": ngettext("every %(count)s minute", "every %(count)s minutes", count),
        "s": ngettext("every %(count)s second", "every %(count)s seconds", count),
        "ms": gettext("every %(count)s milliseconds"),
    }
    return phrases[unit] % {"count": count}


class ScheduleForm(forms.Form):
    kind = fields.Radios(
        label=_("Type"),
        choices=[(CRON, _("Cron expression")), (INTERVAL, _("Fixed interval"))],
        initial=CRON,
    )
    cron = forms.CharField(
        label=_("Cron expression"),
        required=False,
        max_length=limits.CRON_LENGTH_MAX,
        widget=UnfoldAdminTextInputWidget(attrs={"placeholder": "0 3 * * *", "autocomplete": "off"}),
        help_text=_("Minute, hour, day of month, month and day of week. For example, 0 3 * * * runs daily at 03:00."),
    )
    timezone = forms.CharField(
        label=_("Time zone"),
        required=False,
        initial="UTC",
        widget=UnfoldAdminTextInputWidget(attrs={"list": "orbit-time-zones", "autocomplete": "off"}),
        help_text=_("For example, UTC, Europe/Berlin or Asia/Shanghai."),
    )
    interval_ms = Duration(
        label=_("Interval"),
        lowest_ms=limits.PLAN_INTERVAL_MS_MIN,
        highest_ms=limits.PLAN_INTERVAL_MS_MAX,
        help_text=_("For example, 30s, 15m, 6h or 1d. The first run is one interval after you save."),
    )

    def clean(self) -> None:
        is_interval = self.cleaned_data.get("kind") == INTERVAL
        cron_fields, interval_fields = ["cron", "timezone"], ["interval_ms"]
        needed = interval_fields if is_interval else cron_fields
        unused = cron_fields if is_interval else interval_fields
        for name in unused:  # The page hides these fields, so an error in them could not be corrected.
            self.errors.pop(name, None)
            self.cleaned_data[name] = None
        for name in needed:
            if name not in self.errors and not self.cleaned_data[name]:
                self.add_error(name, self.fields[name].error_messages["required"])
        # Each value is tried with a valid one for the other, so that the error appears at the right field.
        if expression := self.cleaned_data.get("cron"):
            try:
                Cron(expression, "UTC")
            except BadSchedule as error:
                self.add_error("cron", _CRON_ERRORS.get(str(error).rpartition(": ")[2], _CRON_SHAPE_ERROR))
        if timezone := self.cleaned_data.get("timezone"):
            try:
                Cron("* * * * *", timezone)
            except BadSchedule:
                self.add_error("timezone", _("Enter the name of a time zone, such as Europe/Berlin or UTC."))


def preview(typed: Any, plan: Plan | None = None) -> dict[str, Any]:
    form = ScheduleForm(typed)
    if not form.is_valid():
        # The preview is shown while the operator types, so a field that is still empty is no error yet.
        filled_in = [name for name in form.errors if typed.get(name)]
        return {"schedule_errors": [message for name in filled_in for message in form.errors[name]]}
    data = form.cleaned_data
    schedule: Schedule = Cron(data["cron"], data["timezone"]) if data["kind"] == CRON else Interval(data["interval_ms"])
    now_us = anchor = database_now_us()  # An interval's times are counted from `anchor`. Cron ignores it.
    if plan is not None and _interval_of(plan) == data["interval_ms"]:
        anchor = from_datetime(plan.activated_at)  # An unchanged interval keeps its times.
    times = next_fire_times(schedule, after=now_us, anchor=anchor, count=limits.NEXT_FIRE_TIMES_SHOWN)
    return {"upcoming": Upcoming.of(schedule, times), "is_paused": plan is not None and plan.paused}


def _interval_of(plan: Plan) -> int | None:
    definition = plans.active_definition(plan)
    return None if definition is None else definition.interval_ms


def cron_in_words(expression: str) -> str:
    minute, hour, day, month, weekday = standard_form(expression).split()
    minute, hour = _uneven_step_as_list(minute, 60), _uneven_step_as_list(hour, 24)
    hour = _expand_hours(hour) if minute.isdecimal() else hour
    parts = _days(day, weekday)
    if month != "*":
        parts.append(gettext("in %(months)s") % {"months": _named(month, _MONTH_NAMES, list(MONTHS.values()), first=1)})
    elif day == weekday == "*" and _are_times(minute, hour):
        parts.append(gettext("every day"))
    time = _time(minute, hour)
    # Chinese puts the days before the time.
    return gettext("%(time)s, %(days)s") % {"time": time, "days": gettext(", ").join(parts)} if parts else time


def _days(day: str, weekday: str) -> list[str]:
    by_day = _either(_days_of_month(day)) if day != "*" else ""
    by_weekday = _either(_days_of_week(weekday)) if weekday != "*" else ""
    if not (day.startswith("*") or weekday.startswith("*")):
        return [_either([by_day, by_weekday])]  # If both fields are restricted, cron runs when either one matches.
    return [phrase for phrase in (by_day, by_weekday) if phrase]


def _days_of_month(field: str) -> list[str]:
    special = {
        "L": gettext("on the last day of the month"),
        "LW": gettext("on the last weekday (Monday to Friday) of the month"),
    }
    terms = field.split(",")
    plain = gettext(", ").join(term for term in terms if term not in special)
    phrases = [gettext("on day %(days)s of the month") % {"days": plain}] if plain else []
    return phrases + [special[term] for term in terms if term in special]


def _days_of_week(field: str) -> list[str]:
    terms = field.split(",")
    plain = ",".join(term for term in terms if not _NTH_WEEKDAY.fullmatch(term))
    weekdays = (
        gettext("weekdays (Monday to Friday)") if plain in ("1-5", "MON-FRI") else _named(plain, _DAY_NAMES, _DAYS)
    )
    phrases = [gettext("on %(weekdays)s") % {"weekdays": weekdays}] if plain else []
    nth_phrases = (
        gettext("on the last %(weekday)s of the month"),
        gettext("on the first %(weekday)s of the month"),
        gettext("on the second %(weekday)s of the month"),
        gettext("on the third %(weekday)s of the month"),
        gettext("on the fourth %(weekday)s of the month"),
        gettext("on the fifth %(weekday)s of the month"),
    )
    for nth in filter(None, map(_NTH_WEEKDAY.fullmatch, terms)):
        phrases.append(nth_phrases[int(nth[2] or 0)] % {"weekday": _named(nth[1], _DAY_NAMES, _DAYS)})
    return phrases


def _either(phrases: Sequence[str]) -> str:
    return reduce(
        lambda first, second: gettext("%(first)s or %(second)s") % {"first": first, "second": second}, phrases
    )


def _time(minute: str, hour: str) -> str:
    if _are_times(minute, hour):
        times = [f"{int(listed):02}:{int(minute):02}" for listed in hour.split(",")]
        return gettext("at %(times)s") % {"times": gettext(", ").join(times)}
    if hour == "*":
        if minute == "*":
            return gettext("each minute")
        if (step := _step(minute)) is not None:
            return ngettext("every minute", "every %(step)s minutes", step) % {"step": step}
        if minute.isdecimal():
            return gettext("every hour at minute %(minute)s") % {"minute": int(minute)}
    if (step := _step(hour)) is not None and minute.isdecimal():
        return gettext("every %(step)s hours at minute %(minute)s") % {"step": step, "minute": int(minute)}
    minutes = (
        gettext("each minute") if minute == "*" else gettext("at minutes %(minutes)s") % {"minutes": _joined(minute)}
    )
    if hour == "*":
        return minutes
    return gettext("%(minutes)s of hours %(hours)s") % {"minutes": minutes, "hours": _joined(hour)}


def _uneven_step_as_list(field: str, size: int) -> str:
    # `*/45` matches minutes 0 and 45, and `*/90` only minute 0, so neither may be described as an interval.
    base, _slash, step = field.partition("/")
    if base != "*" or not step.isdecimal() or size % int(step) == 0:
        return field
    return ",".join(map(str, range(0, size, int(step))))


def _expand_hours(hour: str) -> str:
    """Turns ranges into a list of hours, such as "9-11" into "9,10,11", unless that would be too long."""
    hours: list[int] = []
    for piece in hour.split(","):
        ends, _slash, step = piece.partition("/")
        first, dash, last = ends.partition("-")
        is_range = last.isdecimal() if dash else not step
        if not (is_range and first.isdecimal() and (step or "1").isdecimal()):
            return hour
        hours += range(int(first), int(last or first) + 1, int(step or 1))
    return ",".join(map(str, hours)) if len(hours) <= HOURS_MAX else hour


def _are_times(minute: str, hour: str) -> bool:
    """Whether the fields can be shown as times of day: one minute, and a plain list of hours."""
    return minute.isdecimal() and all(listed.isdecimal() for listed in hour.split(","))


def _named(field: str, codes: Sequence[str], names: Sequence[object], *, first: int = 0) -> str:
    """Replaces numbers and abbreviations with `names`, the first of which cron numbers `first`. Other syntax stays."""

    def name(code: str) -> str | None:
        if code in codes:
            index = codes.index(code)
        elif code.isdecimal():
            index = int(code) - first
        else:
            return None
        # The index can wrap around, because Sunday is both 0 and 7.
        return str(names[index % len(names)]) if 0 <= index <= len(names) else None

    phrases: list[str] = []
    for piece in field.split(","):
        ends = [name(code) for code in piece.split("-")]
        if len(ends) > 2 or None in ends:
            return _joined(field)
        phrases.append(" – ".join(str(end) for end in ends))
    return gettext(", ").join(phrases)


def _joined(field: str) -> str:
    return gettext(", ").join(field.split(","))


def _step(field: str) -> int | None:
    base, slash, step = field.partition("/")
    return int(step) if base == "*" and slash and step.isdecimal() else None
