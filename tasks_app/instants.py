"""Converts between instants (integers: microseconds since the epoch, UTC), `datetime` and RFC 3339 text.

Why integers: the generated `dispatch_at` column, comparisons with the database's clock and SQLite's arithmetic are then
exact, and no session time zone or daylight-saving fold can move them.
"""

import re
import time
from datetime import UTC, datetime, timedelta
from functools import lru_cache

US_PER_MS = 1_000
US_PER_SECOND = 1_000_000
# The `available_at` of a wait without a timeout: 9999-12-31. The task's deadline still applies.
NEVER_AT = 253_402_214_400_000_000
_EARLIEST_AT, _LATEST_AT = -62_135_596_800_000_000, 253_402_300_799_999_999  # the limits of `datetime`
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_RFC3339 = re.compile(
    r"(\d{4})-(\d{2})-(\d{2})T(\d{2}):(\d{2}):(\d{2})(?:\.(\d{1,6}))?(?:Z|([+-])(\d{2}):(\d{2}))", re.ASCII
)


def process_now_us() -> int:
    """Inside a transaction use `tx.now_us`, because the clocks of nodes may differ."""
    return time.time_ns() // 1_000


def duration_text(us: int) -> str:
    if us < US_PER_SECOND:
        return f"{us // US_PER_MS} ms"
    if us < 60 * US_PER_SECOND:
        return f"{us / US_PER_SECOND:.1f} s"
    minutes, seconds = divmod(us // US_PER_SECOND, 60)
    hours, minutes = divmod(minutes, 60)
    days, hours = divmod(hours, 24)
    if days:
        return f"{days} d {hours} h"
    return f"{hours} h {minutes} min" if hours else f"{minutes} min {seconds} s"


def parse_rfc3339(text: str) -> int:
    """Raises ValueError with a message for the user."""
    match = _RFC3339.fullmatch(text)
    if match is None:
        raise ValueError(_format_fault(text))
    year, month, day, hour, minute, second, fraction, sign, offset_hour, offset_minute = match.groups()
    try:
        moment = datetime(int(year), int(month), int(day), int(hour), int(minute), int(second), tzinfo=UTC)
    except ValueError:
        raise ValueError("is not a valid date and time") from None
    result = (moment - _EPOCH) // timedelta(microseconds=1) + int((fraction or "").ljust(6, "0"))
    if sign:
        if int(offset_hour) > 23 or int(offset_minute) > 59:
            raise ValueError("has an invalid time zone offset")
        offset_us = (int(offset_hour) * 60 + int(offset_minute)) * 60 * US_PER_SECOND
        result += -offset_us if sign == "+" else offset_us
    return result


def _format_fault(text: str) -> str:
    if _RFC3339.fullmatch(text + "Z"):
        return f"has no time zone; write {text}Z for UTC, or add an offset such as {text}+08:00"
    if _RFC3339.fullmatch(text.replace(" ", "+")):
        return "has a space in place of the + of its time zone offset; in a URL, write + as %2B"
    return "must be an RFC 3339 time such as 2026-09-17T00:00:00Z, with at most 6 fractional digits"


def format_rfc3339(at: int | datetime) -> str:
    at_us = _within_calendar(at) if isinstance(at, int) else from_datetime(at)
    whole, fraction = divmod(at_us, US_PER_SECOND)
    return f"{_format_second(whole)}.{fraction:06d}Z" if fraction else f"{_format_second(whole)}Z"


@lru_cache(maxsize=256)  # the times sent to workers lie within a few seconds of each other
def _format_second(second: int) -> str:
    moment = _EPOCH + timedelta(seconds=second)
    return moment.strftime("%Y-%m-%dT%H:%M:%S").rjust(len("2026-09-17T00:00:00"), "0")


def to_datetime(at_us: int) -> datetime:
    return _EPOCH + timedelta(microseconds=_within_calendar(at_us))


def _within_calendar(at_us: int) -> int:
    """Limits a time to the years 1 to 9999, so that one row with an absurd time cannot break a whole list."""
    return at_us if _EARLIEST_AT <= at_us <= _LATEST_AT else min(max(at_us, _EARLIEST_AT), _LATEST_AT)


def from_datetime(moment: datetime) -> int:
    if moment.tzinfo is None:
        raise ValueError("the datetime must have a time zone")
    return (moment - _EPOCH) // timedelta(microseconds=1)
