"""Computes the time line of a task: its phases to scale, for an SVG and for the rows beside it."""

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final

from tasks_app.models import Attempt

WIDTH: Final = 1000  # units of the drawing
_NARROWEST: Final = 2.0  # a phase of a millisecond can still be seen


@dataclass(frozen=True, slots=True)
class Phase:
    """A stretch of the line: `x` and `width` in units of the drawing."""

    kind: str
    x: float
    width: float
    label: str
    seconds: float


def phases(begin: datetime, end: datetime, attempts: Sequence[Attempt], *, last: str = "waiting") -> list[Phase]:
    """Waiting and running, one after the other, from acceptance to the end (or to now, of a task that goes on).

    `last` is the kind of the phase after the last attempt: a task with an unknown outcome waits for a person.
    """
    found: list[Phase] = []

    def add(kind: str, start: datetime, stop: datetime, label: str = "") -> None:
        width = max(_NARROWEST, _scaled(stop - start, end - begin))
        x = min(_scaled(start - begin, end - begin), WIDTH - width)
        found.append(Phase(kind, round(x, 2), round(width, 2), label, (stop - start).total_seconds()))

    at = begin
    for attempt in attempts:
        if attempt.started_at > at:
            add("waiting", at, attempt.started_at)
        add("running", attempt.started_at, attempt.finished_at or end, f"#{attempt.number} {attempt.worker_name}")
        at = max(at, attempt.finished_at or end)
    if end > at:
        add(last, at, end)
    return found


def places(begin: datetime, end: datetime, moments: Sequence[datetime]) -> list[float]:
    """Where moments stand on the same line."""
    return [round(min(WIDTH, max(0, _scaled(moment - begin, end - begin))), 2) for moment in moments]


def _scaled(part: timedelta, whole: timedelta) -> float:
    return part * WIDTH / max(timedelta.resolution, whole)
