"""Reads cron expressions and time zones. Common spellings become the five plain fields that cronsim accepts."""

import re
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime, tzinfo
from functools import cache, lru_cache
from typing import Final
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
_RANGE: Final = re.compile(r"(?P<first>\w+)-(?P<last>\w+)(?:/(?P<step>0*[1-9]\d*))?")


def check_cron(expression: str) -> None:
    if len(expression) > LENGTH_MAX:
        raise ValueError(f"must be at most {LENGTH_MAX} characters long")
    try:
        first = next(times_after(expression, datetime(2000, 1, 1, tzinfo=UTC)), None)
    except CronSimError as error:
        raise ValueError(f"is not a cron expression: {error}") from None
    if first is None:
        raise ValueError("never matches any date")


def times_after(expression: str, moment: datetime) -> Iterator[datetime]:
    fields = standard_form(expression)
    try:
        return iter(CronSim(fields, moment))
    except CronSimError:
        minute, hour, day, month, weekday = fields.split()
        # cronsim before 2.8 refuses a day that the month lacks, even if a weekday is given, which alone can match.
        if weekday.startswith("*"):
            raise
        CronSim(f"{minute} {hour} {day} * *", moment)  # raises if the day itself is invalid
        return iter(CronSim(f"{minute} {hour} * {month} {weekday}", moment))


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
