"""Converts between the API's times (RFC 3339, UTC, microseconds) and aware `datetime`s."""

import re
from datetime import UTC, datetime, timedelta

_RFC3339 = re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d{1,6})?(?P<zone>Z|[+-]\d\d:[0-5]\d)?", re.ASCII)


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
