"""Checks and sets the time at which an App task or a flow should start.

The server checks it too, but the caller of a task in an outbox would not see the refusal.
"""

from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any

from orbit_sdk.encoding.text_forms import seconds_of
from orbit_sdk.errors import ConfigError, InvalidArgument
from orbit_sdk.models.tasks import SubmitTask
from orbit_sdk.tasks.options import HORIZON


def with_start_time(task: SubmitTask, delay: float | timedelta | None, run_after: datetime | None) -> SubmitTask:
    """A time in the past starts the task immediately."""
    if delay is not None and run_after is not None:
        raise ConfigError("delay cannot be combined with run_after")
    if delay is not None:
        return replace(task, delay_ms=_checked_delay_ms(delay))
    if run_after is not None:
        return replace(task, available_at=_checked_run_after(run_after))
    return task


def _checked_delay_ms(delay: Any) -> int:
    try:
        delay_ms = round(seconds_of(delay) * 1000)
    except TypeError, ValueError, OverflowError:
        advice = ". For a datetime, use run_after" if isinstance(delay, datetime) else ""
        raise InvalidStartTime(f"delay must be a number of seconds or a timedelta, not {delay!r}{advice}") from None
    if delay_ms > HORIZON.total_seconds() * 1000:
        message = f"delay must be at most {HORIZON.days:,} days, not {delay!r}"
        raise InvalidArgument(code="INVALID_ARGUMENT", status=400, message=message)  # as Orbit would answer
    return max(delay_ms, 0)


def _checked_run_after(run_after: object) -> datetime:
    if not isinstance(run_after, datetime) or run_after.utcoffset() is None:
        raise ConfigError(f"run_after must be a datetime with a time zone, not {run_after!r}")
    if run_after - datetime.now(UTC) > HORIZON:
        raise ConfigError(f"run_after must be at most {HORIZON.days:,} days ahead, not {run_after!r}")
    return run_after


class InvalidStartTime(ConfigError, TypeError):
    """`delay` is not a duration. This is also a TypeError, as for any other argument of the wrong type."""
