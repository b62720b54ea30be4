"""Describes a cron expression in words, in the reader's language. cronsim's `explain` supports only English."""

import re
from collections.abc import Sequence
from functools import reduce
from typing import Final

from django.utils.dates import MONTHS, WEEKDAYS
from django.utils.translation import gettext, ngettext

from tasks_app.contract.cron import standard_form

_DAYS: Final = (WEEKDAYS[6], *(WEEKDAYS[day] for day in range(6)))
_NTH_WEEKDAY: Final = re.compile(r"(\w+)(?:L|#0*([1-5]))")
HOURS_MAX: Final = 9
_DAY_NAMES: Final = ("SUN", "MON", "TUE", "WED", "THU", "FRI", "SAT")
_MONTH_NAMES: Final = ("JAN", "FEB", "MAR", "APR", "MAY", "JUN", "JUL", "AUG", "SEP", "OCT", "NOV", "DEC")


def in_words(expression: str) -> str:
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
