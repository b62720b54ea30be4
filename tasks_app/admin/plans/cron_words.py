"""Describes a cron expression in words, in the reader's language.

Common patterns get a natural phrase. Any other expression is described field by field. cronsim's `explain` is not used
because it supports only English.
"""

from collections.abc import Sequence
from typing import Final

from django.utils.dates import MONTHS, WEEKDAYS
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from tasks_app.shared.cron import standard_form

_DAYS: Final = (WEEKDAYS[6], *(WEEKDAYS[day] for day in range(6)))  # cron's week begins on Sunday
HOURS_MAX: Final = 9  # A range with more hours is not expanded.
_DAY_NAMES: Final = ("SUN", "MON", "TUE", "WED", "THU", "FRI", "SAT")
_MONTH_NAMES: Final = ("JAN", "FEB", "MAR", "APR", "MAY", "JUN", "JUL", "AUG", "SEP", "OCT", "NOV", "DEC")


def in_words(expression: str) -> str:
    """Describes a valid expression, such as "at 03:00, every day"."""
    # `standard_form` turns shortcuts such as @daily into five fields.
    minute, hour, day, month, weekday = standard_form(expression).split()
    minute, hour = _uneven_step_as_list(minute, 60), _uneven_step_as_list(hour, 24)
    # With a single minute, a few hours read best as times of day, such as "at 09:30, 13:30".
    hour = _expand_hours(hour) if minute.isdecimal() else hour
    parts = _days(day, weekday)
    if month != "*":
        parts.append(_("in %(months)s") % {"months": _named(month, _MONTH_NAMES, list(MONTHS.values()), first=1)})
    elif day == weekday == "*" and _are_times(minute, hour):
        parts.append(_("every day"))
    time = _time(minute, hour)
    # Chinese puts the days before the time.
    return _("%(time)s, %(days)s") % {"time": time, "days": _(", ").join(parts)} if parts else time


def _days(day: str, weekday: str) -> list[str]:
    """Returns the phrases for the fields of the day of the month and the day of the week."""
    is_working_week = weekday in ("1-5", "MON-FRI")
    weekdays = _("weekdays (Monday to Friday)") if is_working_week else _named(weekday, _DAY_NAMES, _DAYS)
    if not (day.startswith("*") or weekday.startswith("*")):
        # If both fields are restricted, cron runs when either one matches.
        return [_("on day %(days)s of the month or on %(weekdays)s") % {"days": _joined(day), "weekdays": weekdays}]
    phrases: list[str] = []
    if day == "L":
        phrases.append(_("on the last day of the month"))
    elif day != "*":
        phrases.append(_("on day %(days)s of the month") % {"days": _joined(day)})
    if weekday != "*":
        phrases.append(_("on %(weekdays)s") % {"weekdays": weekdays})
    return phrases


def _time(minute: str, hour: str) -> str:
    """Describes the minute and hour fields."""
    if _are_times(minute, hour):
        times = [f"{int(listed):02}:{int(minute):02}" for listed in hour.split(",")]
        return _("at %(times)s") % {"times": _(", ").join(times)}
    if hour == "*":
        if minute == "*":
            return _("each minute")
        if (step := _step(minute)) is not None:
            return ngettext("every minute", "every %(step)s minutes", step) % {"step": step}
        if minute.isdecimal():
            return _("every hour at minute %(minute)s") % {"minute": int(minute)}
    if (step := _step(hour)) is not None and minute.isdecimal():
        return _("every %(step)s hours at minute %(minute)s") % {"step": step, "minute": int(minute)}
    minutes = _("each minute") if minute == "*" else _("at minutes %(minutes)s") % {"minutes": _joined(minute)}
    if hour == "*":
        return minutes
    return _("%(minutes)s of hours %(hours)s") % {"minutes": minutes, "hours": _joined(hour)}


def _uneven_step_as_list(field: str, size: int) -> str:
    """Rewrites a step that does not divide `size` as the list of its values.

    `*/45` matches minutes 0 and 45, and `*/90` only minute 0, so neither may be described as an interval.
    """
    base, _slash, step = field.partition("/")
    if base != "*" or not step.isdecimal() or size % int(step) == 0:
        return field
    return ",".join(map(str, range(0, size, int(step))))


def _expand_hours(hour: str) -> str:
    """Expands short ranges of hours: `9-17/4` is 9, 13 and 17 o'clock. Returns any other field unchanged."""
    hours: list[int] = []
    for piece in hour.split(","):
        ends, _slash, step = piece.partition("/")
        first, dash, last = ends.partition("-")
        # A single hour counts as a range of one. `9/4` has no end, and is left as it is.
        is_range = last.isdecimal() if dash else not step
        if not (is_range and first.isdecimal() and (step or "1").isdecimal()):
            return hour
        hours += range(int(first), int(last or first) + 1, int(step or 1))
    return ",".join(map(str, hours)) if len(hours) <= HOURS_MAX else hour


def _are_times(minute: str, hour: str) -> bool:
    """Returns whether the fields name times of day: one minute, and one or more single hours."""
    return minute.isdecimal() and all(listed.isdecimal() for listed in hour.split(","))


def _named(field: str, codes: Sequence[str], names: Sequence[object], *, first: int = 0) -> str:
    """Replaces numbers and codes in lists and ranges with names. Any other syntax is returned unchanged.

    `codes` are cron's abbreviations, and `names` the translated names in the same order. `first` is the number that
    cron gives the first of them.
    """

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
    return _(", ").join(phrases)


def _joined(field: str) -> str:
    return _(", ").join(field.split(","))


def _step(field: str) -> int | None:
    """Returns the N of a field `*/N`, or None for any other field."""
    base, slash, step = field.partition("/")
    return int(step) if base == "*" and slash and step.isdecimal() else None
