"""Warns about cron steps that look like an interval but are not one, such as `*/90` in the minute field."""

import re
from typing import NamedTuple


class _Field(NamedTuple):
    name: str
    first: int
    last: int
    period: str  # the span after which the field starts again, such as "hour" for the minutes
    period_lengths: tuple[int, ...]  # how many of the field's units that span can have
    frequency: str  # how often the schedule fires if the field matches only one value


_FIELDS = (
    _Field("minute", 0, 59, "hour", (60,), "hourly"),
    _Field("hour", 0, 23, "day", (24,), "daily"),
    _Field("day-of-month", 1, 31, "month", (28, 29, 30, 31), "monthly"),
    _Field("month", 1, 12, "year", (12,), "yearly"),
    _Field("day-of-week", 0, 7, "week", (7,), "weekly"),  # 0 and 7 are both Sunday
)
_STEPPED = re.compile(r"(?:\*|(?P<start>\d+)(?:-(?P<end>\d+))?)/(?P<step>0*[1-9]\d*)", re.ASCII)
_ADVICE = "For a fixed interval, use schedule.interval_ms."


def step_warnings(expression: str) -> list[str]:
    parts = expression.split()
    if len(parts) != len(_FIELDS):  # a nickname such as @daily
        return []
    warnings = []
    for field, part in zip(_FIELDS, parts, strict=True):
        for term in part.split(","):
            if effect := _unexpected_effect(field, term):
                warnings.append(f"{term} in the {field.name} field {effect}. {_ADVICE}")
    return warnings


def _unexpected_effect(field: _Field, term: str) -> str | None:
    """Describe what a term such as `*/90` really does, or return None if it does what it seems to."""
    match = _STEPPED.fullmatch(term)
    if match is None:
        return None
    start, end, step = int(match["start"] or field.first), int(match["end"] or field.last), int(match["step"])
    # A step that divides the period gives even intervals.
    if all(length % step == 0 for length in field.period_lengths):
        return None
    values = range(start, end + 1, step)
    if len(values) == 1:
        return f"fires {field.frequency}, at {field.name} {start} only: the step is larger than the range"
    covers_whole_period = end - start + 1 >= max(field.period_lengths)
    if match["end"] is not None and not covers_whole_period:  # a window such as 9-17/5 is meant to have a gap
        return None
    listed = ", ".join(map(str, values))
    return f"fires at uneven intervals: it matches {listed} and starts again every {field.period}"
