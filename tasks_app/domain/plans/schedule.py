"""Computes when a plan fires.

Cron expressions (see `tasks_app.contract.cron`) are evaluated in a time zone:
- A local time that does not exist (clocks go forward) fires once, after the gap.
- A local time that occurs twice (clocks go back) fires once, at the first occurrence.
- Neither rule applies if the minute or hour field begins with `*`. Every instant whose local time matches then fires.

Intervals are measured from the anchor, and the first firing is one interval after it.
"""

import itertools
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import datetime, timedelta, tzinfo
from enum import StrEnum
from typing import Final

from tasks_app import limits
from tasks_app.contract import cron
from tasks_app.instants import US_PER_MS, US_PER_SECOND, from_datetime, to_datetime

TIMES_PER_CALL_MAX: Final = 5_000

# Otherwise `due` could defer every time that it has processed to its next call, and would make no progress.
assert limits.CATCH_UP_LIMIT_MAX < TIMES_PER_CALL_MAX


class Misfire(StrEnum):
    SKIP = "SKIP"  # all late fire times are missed
    FIRE_ONCE = "FIRE_ONCE"  # the newest fires, the others are missed
    CATCH_UP = "CATCH_UP"  # the newest `catch_up_limit` fire, the others are missed


class Overlap(StrEnum):
    ALLOW = "ALLOW"
    SKIP = "SKIP"


class BadSchedule(ValueError):
    """The schedule is invalid."""


@dataclass(frozen=True, slots=True)
class Cron:
    expression: str
    timezone: str

    def __post_init__(self) -> None:
        try:
            cron.check_cron(self.expression)
            cron.time_zone(self.timezone)
        except ValueError as error:
            raise BadSchedule(str(error)) from None

    def local_time(self, at: int) -> datetime:
        return to_datetime(at).astimezone(cron.time_zone(self.timezone))

    def times_after(self, after: int, *, anchor: int) -> Iterator[int]:
        """Yields the later fire times, until there is none within 50 years. Only an interval needs `anchor`."""
        last = after
        for at in self._moments_after(after):
            # During a repeated hour, the next local time can map to an instant that has already passed.
            if at > last:
                yield from self._skipped(last, at)
                last = at
                yield at

    def _moments_after(self, after: int) -> Iterator[int]:
        local = self.local_time(after)
        return (from_datetime(moment) for moment in cron.times_after(self.expression, local))

    def _skipped(self, last: int, at: int) -> Iterator[int]:
        """Yields the fire times between `last` and `at` that the library behind `cron.times_after`, cronsim, misses.

        It steps in whole hours, so it misses some when the clock changes by less than an hour (Lord Howe Island). This
        affects only patterns whose minute or hour field begins with `*`.
        """
        if not any(part.startswith("*") for part in cron.standard_form(self.expression).split()[:2]):
            return
        changed_at = _offset_changed_at(last, at, cron.time_zone(self.timezone))
        if changed_at is None:
            return
        # Search again from both sides of the change, once with the old offset and once with the new.
        for begin in (changed_at - US_PER_SECOND, changed_at):
            for skipped in self._moments_after(begin):
                if skipped >= at:
                    break
                if skipped > last:
                    last = skipped
                    yield skipped


@dataclass(frozen=True, slots=True)
class Interval:
    interval_ms: int

    def __post_init__(self) -> None:
        if not limits.PLAN_INTERVAL_MS_MIN <= self.interval_ms <= limits.PLAN_INTERVAL_MS_MAX:
            raise BadSchedule(f"must be {limits.PLAN_INTERVAL_MS_MIN} to {limits.PLAN_INTERVAL_MS_MAX}")

    def times_after(self, after: int, *, anchor: int) -> Iterator[int]:
        step = self.interval_ms * US_PER_MS
        intervals_until_next = max(1, (after - anchor) // step + 1)
        return itertools.count(anchor + step * intervals_until_next, step)


def _offset_changed_at(earlier: int, later: int, zone: tzinfo) -> int | None:
    def offset(at: int) -> timedelta:
        return to_datetime(at).astimezone(zone).utcoffset() or timedelta()

    before = offset(earlier)
    if offset(later) == before:
        return None
    low, high = earlier // US_PER_SECOND, later // US_PER_SECOND
    while high - low > 1:
        middle = (low + high) // 2
        low, high = (middle, high) if offset(middle * US_PER_SECOND) == before else (low, middle)
    return high * US_PER_SECOND


Schedule = Cron | Interval


@dataclass(frozen=True, slots=True)
class Timing:
    schedule: Schedule
    misfire: Misfire
    overlap: Overlap
    catch_up_limit: int = limits.CATCH_UP_LIMIT_DEFAULT


@dataclass(frozen=True, slots=True)
class Due:
    """The fire times that are due, in order. Those in `missed` must not be fired.

    `next_fire_at` is when to check again (immediately if it has passed), or None if the plan never fires again.
    """

    fire: tuple[int, ...]
    missed: tuple[int, ...]
    next_fire_at: int | None


def due(timing: Timing, *, anchor: int, next_fire_at: int, now_us: int) -> Due:
    """Splits the fire times from `next_fire_at` until now into those to fire and those that are missed.

    A time that is at most 5 seconds late counts as on time, and fires regardless of the misfire rule.
    """
    times: list[int] = []
    following: int | None = None
    for at in itertools.chain([next_fire_at], timing.schedule.times_after(next_fire_at, anchor=anchor)):
        if at > now_us or len(times) == TIMES_PER_CALL_MAX:
            following = at
            break
        times.append(at)
    misfires = [at for at in times if at < now_us - limits.MISFIRE_AFTER_MS * US_PER_MS]
    on_time = times[len(misfires) :]
    misfires_to_fire = {Misfire.SKIP: 0, Misfire.FIRE_ONCE: 1, Misfire.CATCH_UP: timing.catch_up_limit}[timing.misfire]
    missed_count = max(0, len(misfires) - misfires_to_fire)
    missed, fire = tuple(misfires[:missed_count]), (*misfires[missed_count:], *on_time)
    if following is not None and following <= now_us:
        # More fire times have passed than one call processes, so those in `fire` may not be the newest late ones.
        # Nothing fires yet, and the next call looks at them again, together with the later ones.
        return Due((), missed, fire[0] if fire else following)
    return Due(fire, missed, following)


def next_fire_times(schedule: Schedule, *, after: int, anchor: int, count: int) -> list[int]:
    return list(itertools.islice(schedule.times_after(after, anchor=anchor), count))
