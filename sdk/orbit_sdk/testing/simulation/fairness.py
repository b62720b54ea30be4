"""The fairness keys of one queue: their settings, start rates and scheduling order."""

import itertools
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Any

from orbit_sdk.contract.key_choice import Contender, Key, Position, RoundRobin, next_turn, rank_of
from orbit_sdk.contract.start_budgets import StartBudget
from orbit_sdk.encoding.text_forms import format_instant
from orbit_sdk.testing.simulation.times import microseconds_of, moment_of


@dataclass(frozen=True)
class KeySettings:
    """A limit of None means the queue's default."""

    weight: int = 1
    max_running: int | None = None
    start_rate: dict[str, int] | None = None
    paused: bool = False


class QueueKeys:
    """Chooses among keys as a server does (`contract.key_choice`).

    For each start, call `sync_ready_keys`, then `choose` among the keys without a `waiting_reason`, and then
    `count_start`. `defaults` has the queue's limits for each key.
    """

    def __init__(self) -> None:
        self.overrides: dict[str, KeySettings] = {}
        self.holds: dict[str, datetime] = {}
        self._budgets: dict[str, StartBudget] = {}  # A key without one has all its starts.
        self._turn_numbers = itertools.count(1)
        self._round_robin = RoundRobin(clock=0, positions={})
        self._round_robin.positions[None] = self._as_newcomer(None)

    def change(self, key: str, settings: KeySettings, defaults: KeySettings, *, now: datetime) -> None:
        # A key that has used part of its start rate keeps what is left.
        now_us = microseconds_of(now)
        budget = self._budget(key, defaults, now_us)
        self._budgets.pop(key, None)
        if budget is not None and budget.left(now_us) < budget.starts:
            self._budgets[key] = budget.after(0, now_us)
        if settings == KeySettings():
            self.overrides.pop(key, None)
        else:
            self.overrides[key] = settings

    def effective(self, key: str, defaults: KeySettings) -> KeySettings:
        own = self.overrides.get(key, defaults)
        max_running = defaults.max_running if own.max_running is None else own.max_running
        return replace(own, max_running=max_running, start_rate=own.start_rate or defaults.start_rate)

    def waiting_reason(self, key: Key, defaults: KeySettings, *, running: int, now: datetime) -> dict[str, Any] | None:
        if key is None:
            return None
        settings = self.effective(key, defaults)
        if settings.paused:
            return {"reason": "KEY_PAUSED", "detail": {"fairness_key": key}}
        until = self.holds.get(key, now)
        if until > now:
            return {"reason": "KEY_HELD", "detail": {"fairness_key": key, "next_at": format_instant(until)}}
        if settings.max_running is not None and running >= settings.max_running:
            detail = {"fairness_key": key, "running": running, "max_running": settings.max_running}
            return {"reason": "KEY_LIMIT", "detail": detail}
        now_us = microseconds_of(now)
        budget = self._budget(key, defaults, now_us)
        if budget is not None and budget.left(now_us) < 1:
            next_at = format_instant(moment_of(budget.next_at(now_us)))
            return {"reason": "KEY_START_RATE", "detail": {"fairness_key": key, "next_at": next_at}}
        return None

    def sync_ready_keys(self, ready: Collection[Key]) -> None:
        """Drop the turns of idle keys, and give one to each key that is new or whose weight was raised."""
        earlier = self._round_robin.positions
        positions = self._round_robin.positions = {None: earlier[None]}
        for key in ready:
            newcomer = self._as_newcomer(key)
            positions[key] = min(earlier.get(key, newcomer)._replace(weight=newcomer.weight), newcomer)

    def choose(self, competing: Collection[Key], running: Mapping[Key, int]) -> Key:
        contenders = (
            Contender(key, position.weight, running[key], position.turn, position.turn_at)
            for key, position in self._round_robin.positions.items()
            if key in competing
        )
        return min(contenders, key=rank_of).key

    def count_start(self, key: Key, defaults: KeySettings, *, has_more: bool, now: datetime) -> None:
        self._round_robin.serve(key)
        if key is None:
            return
        positions = self._round_robin.positions
        served = positions.pop(key)
        if has_more:
            positions[key] = served._replace(turn_at=next(self._turn_numbers))
        now_us = microseconds_of(now)
        if (budget := self._budget(key, defaults, now_us)) is not None:
            self._budgets[key] = budget.after(1, now_us)

    def _as_newcomer(self, key: Key) -> Position:
        clock = self._round_robin.clock
        if key is None:  # The tasks without a key win a tie.
            return Position(next_turn(clock, weight=1), turn_at=0, weight=1)
        weight = self.overrides.get(key, KeySettings()).weight
        return Position(next_turn(clock, weight), next(self._turn_numbers), weight)

    def _budget(self, key: str, defaults: KeySettings, now_us: int) -> StartBudget | None:
        rate = self.effective(key, defaults).start_rate
        if rate is None:
            return None
        starts, per_us = rate["starts"], rate["per_ms"] * 1000
        used = self._budgets.get(key)
        if used is None:
            return StartBudget(starts, per_us, starts * per_us, now_us)
        # The unit of a level depends on the rate, which may have changed.
        return StartBudget(starts, per_us, used.level * per_us // used.per_us, used.level_at)
