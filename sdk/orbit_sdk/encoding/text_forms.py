"""Writes the text types as text, in ISO 8601 where that applies, and reads them back."""

import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import Any
from uuid import UUID

# An ISO 8601 duration such as `-P1DT2H3M4.5S`. `(?=.)` rejects a bare `P`.
_DURATION = re.compile(r"(-?)P(?=.)(?:(\d+)D)?(?:T(?:(\d+)H)?(?:(\d+)M)?(?:(\d+(?:\.\d+)?)S)?)?")


def text_form(value: object) -> str:
    if isinstance(value, timedelta):
        return _duration_text(value)
    return value.isoformat() if isinstance(value, date | time) else str(value)


def printed_forms(text: str) -> Iterator[str]:
    """Yield the other ways in which a program may print the value that `text` stands for, so they can be masked."""
    for parse in PARSERS.values():
        with suppress(ValueError, ArithmeticError):
            value = parse(text)
            # Only Orbit's own spelling can stand for an argument, and a Decimal is printed as it is sent.
            if text_form(value) == text and not isinstance(value, Decimal):
                forms = [value.hex] if isinstance(value, UUID) else [str(value), repr(value)]
                yield from forms


def _duration_text(duration: timedelta) -> str:
    length = abs(duration)
    seconds = f"{length.seconds % 60}.{length.microseconds:06}".rstrip("0").rstrip(".")
    counts = {"H": str(length.seconds // 3600), "M": str(length.seconds // 60 % 60), "S": seconds}
    clock = "".join(count + unit for unit, count in counts.items() if count != "0")
    days_part = f"{length.days}D" if length.days else ""
    time_part = f"T{clock}" if clock else ""
    sign = "-" if duration.days < 0 else ""
    return f"{sign}P{days_part + time_part or 'T0S'}"


def _parse_duration(text: str) -> timedelta:
    match = _DURATION.fullmatch(text)
    if match is None:
        raise ValueError("not an ISO 8601 duration")
    days, hours, minutes, seconds = (float(count or 0) for count in match.groups()[1:])
    length = timedelta(days=days, hours=hours, minutes=minutes, seconds=seconds)
    return -length if match[1] else length


def _parse_datetime(text: str) -> datetime:
    if ":" not in text:  # Python would read a date as midnight, even for `datetime | date`.
        raise ValueError("the time of day is missing")
    return datetime.fromisoformat(text)


# The first matching class wins, so datetime precedes its base class date.
PARSERS: Mapping[type, Callable[[str], Any]] = {
    UUID: UUID,
    datetime: _parse_datetime,
    date: date.fromisoformat,
    time: time.fromisoformat,
    timedelta: _parse_duration,
    Decimal: Decimal,
}
TEXT_TYPES = tuple(PARSERS)
