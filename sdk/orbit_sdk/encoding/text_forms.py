"""Writes UUIDs, times, durations and Decimals as text, and reads them back. An *instant* is a time in the API."""

import math
import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from email.utils import parsedate_to_datetime
from typing import Any, SupportsFloat
from uuid import UUID

from orbit_sdk.contract.limits import HORIZON_MS_MAX
from orbit_sdk.errors import ConfigError

# An ISO 8601 duration such as `-P1DT2H3M4.5S`. `(?=.)` rejects a bare `P`.
_DURATION = re.compile(r"(-?)P(?=.)(?:(\d+)D)?(?:T(?:(\d+)H)?(?:(\d+)M)?(?:(\d+(?:\.\d+)?)S)?)?")

_RFC3339 = re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d{1,6})?(?P<zone>Z|[+-]\d\d:[0-5]\d)?", re.ASCII)


def text_form(value: object) -> str:
    if isinstance(value, timedelta):
        return _duration_text(value)
    return value.isoformat() if isinstance(value, date | time) else str(value)


def printed_forms(text: str) -> Iterator[str]:
    """Yield the other ways in which a program may print a sensitive argument that was sent as `text`, to mask them."""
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


def parse_instant(text: str) -> datetime:
    match = _RFC3339.fullmatch(text)
    if match is None:
        raise ValueError("is not an RFC 3339 time: give date, time and time zone, such as 2026-12-27T08:30:00Z")
    if match["zone"] is None:
        raise ValueError(f"is missing the time zone: write {text}Z for UTC, or an offset such as {text}+08:00")
    try:
        return datetime.fromisoformat(text).astimezone(UTC)
    except (ValueError, OverflowError) as error:
        raise ValueError(f"is not a valid time: {error}") from None


def format_instant(moment: datetime) -> str:
    if moment.tzinfo is None:
        raise ValueError("the datetime must have a time zone")
    return f"{moment.astimezone(UTC).replace(tzinfo=None).isoformat()}Z"


def seconds_of(duration: float | timedelta) -> float:
    return duration.total_seconds() if isinstance(duration, timedelta) else duration


def delay_ms(delay: object, name: str) -> int:
    """Return the milliseconds from now, or 0 for a time in the past."""
    if isinstance(delay, str):
        delay = _read_retry_after(delay.strip(), name)
    if isinstance(delay, datetime):
        if delay.utcoffset() is None:
            raise ConfigError(f"{name} must have a time zone")
        delay = delay - datetime.now(UTC)
    if isinstance(delay, timedelta):
        delay = delay.total_seconds()
    if isinstance(delay, bool) or not isinstance(delay, SupportsFloat) or math.isnan(delay):
        raise ConfigError(f"{name} must be seconds, a timedelta, a datetime or a Retry-After header, not {delay!r}")
    milliseconds = max(0.0, float(delay)) * 1000
    if milliseconds > HORIZON_MS_MAX:
        raise ConfigError(f"{name} must be at most {HORIZON_MS_MAX // 1000} seconds from now")
    return math.ceil(milliseconds)


def _read_retry_after(text: str, name: str) -> float | datetime:
    if re.fullmatch(r"-?[0-9]+(\.[0-9]+)?", text):
        return float(text)
    try:
        moment = parsedate_to_datetime(text)
    except ValueError, OverflowError:
        raise ConfigError(f"{name} must be a number of seconds or an HTTP date, not {text!r}") from None
    return moment.replace(tzinfo=moment.tzinfo or UTC)  # One of HTTP's date formats has no zone.
