"""Fires schedules in the in-memory Orbit."""

import itertools
import secrets
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta

from orbit_sdk.client.blocking import OrbitClient
from orbit_sdk.shared import cron
from orbit_sdk.tasks.schedules import Schedule

FIRINGS_MAX = 1000  # of one schedule, for one call of `advance`


@dataclass(frozen=True)
class _Jump:
    start: datetime
    length: timedelta
    earlier: timedelta  # the total length of all earlier jumps


class ScheduleClock:
    """Fires the times that `advance` has skipped. Real time fires nothing, which keeps tests repeatable."""

    def __init__(self) -> None:
        self._jumps: list[_Jump] = []
        self._fired: dict[str, int] = {}  # the number of jumps already fired, by schedule name

    def jump(self, start: datetime, length: timedelta) -> None:
        earlier = self._jumps[-1].earlier + self._jumps[-1].length if self._jumps else timedelta()
        self._jumps.append(_Jump(start, length, earlier))

    def fire(self, orbit: OrbitClient, find: Callable[[], Sequence[Schedule]]) -> None:
        """Submit one task for each time that has not been fired yet. As with a plan, it is not debounced."""
        for schedule in find() if self._jumps else ():
            jumps = self._jumps[self._fired.get(schedule.name, 0) :]
            self._fired[schedule.name] = len(self._jumps)
            for _ in range(sum(_firings(schedule, jump) for jump in jumps)):
                orbit.submit_task(
                    f"plan:{secrets.token_hex(16)}", replace(schedule.task, debounce=None, sensitive=False)
                )


def _firings(schedule: Schedule, jump: _Jump) -> int:
    if isinstance(schedule.when, timedelta):
        return min(FIRINGS_MAX, (jump.earlier + jump.length) // schedule.when - jump.earlier // schedule.when)
    zone = cron.time_zone(schedule.timezone)
    times = itertools.islice(cron.times_after(schedule.when, jump.start.astimezone(zone)), FIRINGS_MAX)
    return sum(time.astimezone(UTC) <= jump.start + jump.length for time in times)
