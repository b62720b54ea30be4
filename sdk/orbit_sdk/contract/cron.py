"""Reads cron expressions and time zones. Common spellings become the five plain fields that cronsim accepts."""

import re
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime, tzinfo
from functools import cache, lru_cache
from typing import Final, NamedTuple
from zoneinfo import ZoneInfo, available_timezones

from cronsim import CronSim, CronSimError

LENGTH_MAX: Final = 100
SHORTCUTS: Final = {
    "@YEARLY": "0 0 1 1 *",
    "@ANNUALLY": "0 0 1 1 *",
    "@MONTHLY": "0 0 1 * *",
    "@WEEKLY": "0 0 * * 0",
    "@DAILY": "0 0 * * *",
    "@MIDNIGHT": "0 0 * * *",
    "@HOURLY": "0 * * * *",
}
WEEKDAYS: Final = ("SUNDAY", "MONDAY", "TUESDAY", "WEDNESDAY", "THURSDAY", "FRIDAY", "SATURDAY")
MONTHS: Final = (
    *("JANUARY", "FEBRUARY", "MARCH", "APRIL", "MAY", "JUNE"),
    *("JULY", "AUGUST", "SEPTEMBER", "OCTOBER", "NOVEMBER", "DECEMBER"),
)
_START: Final = datetime(2000, 1, 1, tzinfo=UTC)
_RANGE: Final = re.compile(r"(?P<first>\w+)-(?P<last>\w+)(?:/(?P<step>0*[1-9]\d*))?")
# By cronsim's name for each field, in their order.
_FIELD_RULES: Final = {
    "minute": "0 to 59",
    "hour": "0 to 23",
    "day-of-month": "days that exist in the chosen months, L for the last day, or LW for the last weekday",
    "month": "1 to 12 or JAN to DEC",
    "day-of-week": "0 to 7 or SUN to SAT, 4L for the last Thursday of the month, or 4#2 for the second",
}


class CronValues(NamedTuple):
    """The values that an expression's fields match. Weekdays count from 0 for Monday, as in `datetime`."""

    minutes: set[int]
    hours: set[int]
    days: set[int]
    has_last_day: bool
    has_last_weekday: bool
    months: set[int]
    weekdays: set[int]
    nth_weekdays: set[tuple[int, int]]  # a weekday and its number in the month, which is -1 for the last
    needs_both_days: bool  # whether a date must match both day fields, and not only one


def check_cron(expression: str) -> None:
    if len(expression) > LENGTH_MAX:
        raise ValueError(f"must be at most {LENGTH_MAX} characters long")
    try:
        first = next(times_after(expression, _START), None)
    except CronSimError as error:
        raise ValueError(f"is not a cron expression: {_explained(error, expression)}") from None
    if first is None:
        raise ValueError("never matches any date")


def _explained(error: CronSimError, expression: str) -> str:
    for (name, rule), field in zip(_FIELD_RULES.items(), expression.split(), strict=False):
        if str(error) == f"Bad {name}":
            return f"the {name} field {field!r} is not valid; use {rule}"
    return str(error)


def values_of(expression: str) -> CronValues:
    minute, hour, day, month, weekday = standard_form(expression).split()
    # The months are read apart, because cronsim can refuse a day that they lack.
    fields, months = (CronSim(text, _START) for text in (f"{minute} {hour} {day} * {weekday}", f"* * * {month} *"))
    nth_weekdays = {item for item in fields.weekdays if isinstance(item, tuple)}
    return CronValues(
        minutes=fields.minutes,
        hours=fields.hours,
        days=fields.days - {CronSim.LAST, CronSim.LAST_WEEKDAY},
        has_last_day=CronSim.LAST in fields.days,
        has_last_weekday=CronSim.LAST_WEEKDAY in fields.days,
        months=months.months,
        weekdays={(number - 1) % 7 for number in fields.weekdays if isinstance(number, int)},
        nth_weekdays={((number - 1) % 7, -1 if nth == CronSim.LAST else nth) for number, nth in nth_weekdays},
        needs_both_days=day.startswith("*") or weekday.startswith("*"),
    )


def times_after(expression: str, moment: datetime) -> Iterator[datetime]:
    return iter(CronSim(standard_form(expression), moment))


def is_time_zone(name: str) -> bool:
    return name.lower() == "utc" or name.lower() in _zone_names()


@lru_cache(maxsize=1024)
def time_zone(name: str) -> tzinfo:
    # Check the list first, so that a directory name or a path traversal never reaches the file system.
    if not is_time_zone(name):
        raise ValueError("is not the name of a time zone, such as Europe/Berlin or UTC")
    if name.lower() == "utc":
        return UTC  # works even without time zone data
    return ZoneInfo(_zone_names()[name.lower()])


def zone_names() -> list[str]:
    return sorted(_zone_names().values())


@cache
def _zone_names() -> dict[str, str]:
    # These two entries depend on the machine, and all servers must compute the same fire times.
    return {name.lower(): name for name in available_timezones() - {"localtime", "Factory"}}


def standard_form(expression: str) -> str:
    """Return five upper-case fields, whose values are not validated. Raises ValueError for another shape."""
    text = expression.strip(" \t\r\n").replace("\t", " ")
    if not (text.isascii() and text.isprintable()):
        raise ValueError("must be one line of ASCII characters")
    text = text.upper()
    if text.startswith("@") and text not in SHORTCUTS:
        raise ValueError(f"is not a known shortcut; use one of {', '.join(SHORTCUTS).lower()}")
    fields = SHORTCUTS.get(text, text).split()
    if len(fields) != 5:
        raise ValueError(f"must have five fields (minute, hour, day of month, month, weekday), not {len(fields)}")
    minute, hour, day, month, weekday = fields
    # Quartz and Kubernetes write "?" for the day field that is not used.
    day, weekday = ("*" if field == "?" else field for field in (day, weekday))
    return " ".join((minute, hour, day, _named_field(month, MONTHS, 1), _named_field(weekday, WEEKDAYS, 0)))


def _named_field(field: str, names: Sequence[str], lowest: int) -> str:
    """`lowest` is the number of the first name."""
    for name in names:
        field = field.replace(name, name[:3])
    return ",".join(_unwrapped(term, names, lowest) for term in field.split(","))


def _unwrapped(term: str, names: Sequence[str], lowest: int) -> str:
    """Expands a range that wraps around the end of the week or year, such as FRI-MON, into a list."""
    match = _RANGE.fullmatch(term)
    if match is None:
        return term
    numbers = {name[:3]: number for number, name in enumerate(names, lowest)}
    first, last = (int(end) if end.isdecimal() else numbers.get(end) for end in (match["first"], match["last"]))
    # The upper bound also admits 7 as a weekday, for Sunday.
    if first is None or last is None or not lowest <= last < first <= len(names):
        return term
    # Count on past the end, and fold the numbers back: FRI-MON is 5 to 8, which gives FRI,SAT,SUN,MON.
    values = range(first, last + len(names) + 1, int(match["step"] or 1))
    return ",".join(names[(value - lowest) % len(names)][:3] for value in values)
