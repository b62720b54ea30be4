"""Converts between the API's times (RFC 3339, UTC, microseconds) and aware `datetime`s."""

import re
from datetime import UTC, datetime, timedelta

_RFC3339 = re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d{1,6})?(Z|[+-]\d\d:\d\d)", re.ASCII)


def parse_instant(text: str) -> datetime:
    """The aware UTC datetime that `text` names. Raises ValueError."""
    if _RFC3339.fullmatch(text) is None:
        raise ValueError("is not an RFC 3339 time")
    return datetime.fromisoformat(text).astimezone(UTC)


def format_instant(moment: datetime) -> str:
    """`moment` as the API writes it. Raises ValueError for a naive datetime, whose instant would be a guess."""
    if moment.tzinfo is None:
        raise ValueError("a datetime without a time zone names no instant")
    return f"{moment.astimezone(UTC).replace(tzinfo=None).isoformat()}Z"


def seconds_of(duration: float | timedelta) -> float:
    return duration.total_seconds() if isinstance(duration, timedelta) else duration
