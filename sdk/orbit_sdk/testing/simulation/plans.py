"""Fires schedules, once for each of their times in a *jump*, the time that a test skips with `advance`."""

import itertools
import secrets
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any

from orbit_sdk.client.blocking import OrbitClient
from orbit_sdk.contract import cron
from orbit_sdk.tasks.schedules import TaskPlan
from orbit_sdk.testing.simulation.store import Store
from orbit_sdk.testing.simulation.submissions import Refused

FIRINGS_MAX = 1000  # of one schedule, for one call of `advance`


@dataclass(frozen=True)
class _Jump:
    start: datetime
    length: timedelta
    earlier: timedelta  # the total length of all earlier jumps


class ScheduleClock:
    """Fires the schedules that are declared in code, which are not known until a test runs its tasks.

    Real time fires nothing, which keeps tests repeatable.
    """

    def __init__(self) -> None:
        self._jumps: list[_Jump] = []
        self._fired: dict[str, int] = {}  # the number of jumps already fired, by schedule name

    def jump(self, start: datetime, length: timedelta) -> None:
        earlier = self._jumps[-1].earlier + self._jumps[-1].length if self._jumps else timedelta()
        self._jumps.append(_Jump(start, length, earlier))

    def fire(self, orbit: OrbitClient, find: Callable[[], Sequence[TaskPlan]]) -> None:
        if not self._jumps:
            return
        for schedule in find():
            jumps = self._jumps[self._fired.get(schedule.name, 0) :]
            self._fired[schedule.name] = len(self._jumps)
            for _ in range(sum(_firings(schedule.when, schedule.timezone, jump) for jump in jumps)):
                orbit.submit_task(f"plan:{secrets.token_hex(16)}", schedule.run)


@dataclass
class _StoredPlan:
    when: str | timedelta
    timezone: str
    task: dict[str, Any]
    age: timedelta = timedelta()  # the total length of the jumps since its times were set


class StoredPlans:
    """The schedules of `set_schedule`. They fire during `advance` itself, so a later change affects no due run."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._plans: dict[str, _StoredPlan] = {}

    def set(self, name: str, times: dict[str, Any], task: dict[str, Any]) -> None:
        when = times.get("cron") or timedelta(milliseconds=times["interval_ms"])
        plan = _StoredPlan(when, times.get("timezone", "UTC"), task)
        before = self._plans.get(name)
        if before is not None and before.when == when:  # An unchanged interval does not start again.
            plan.age = before.age
        self._plans[name] = plan

    def delete(self, name: str) -> bool:
        return self._plans.pop(name, None) is not None

    def fire(self, start: datetime, length: timedelta) -> None:
        for plan in self._plans.values():
            for _ in range(_firings(plan.when, plan.timezone, _Jump(start, length, plan.age))):
                with suppress(Refused):  # A server also drops a run that it refuses, for example for a full queue.
                    self._store.accept("task.submit", f"plan:{secrets.token_hex(16)}", dict(plan.task), None)
            plan.age += length


def _firings(when: str | timedelta, timezone: str, jump: _Jump) -> int:
    if isinstance(when, timedelta):
        # An interval counts only skipped time.
        return min(FIRINGS_MAX, (jump.earlier + jump.length) // when - jump.earlier // when)
    times = itertools.islice(cron.times_after(when, jump.start.astimezone(cron.time_zone(timezone))), FIRINGS_MAX)
    return sum(time.astimezone(UTC) <= jump.start + jump.length for time in times)
