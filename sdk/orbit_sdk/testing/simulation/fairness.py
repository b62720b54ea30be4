"""The fairness keys of one queue: their settings, start rates and scheduling order."""

import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from fractions import Fraction
from typing import Any

from orbit_sdk.encoding.text_forms import format_instant

Key = str | None  # None stands for the tasks without a key

_MICROSECOND = timedelta(microseconds=1)


@dataclass(frozen=True)
class KeySettings:
    """A limit of None means the queue's default."""

    weight: int = 1
    max_running: int | None = None
    start_rate: dict[str, int] | None = None
    paused: bool = False


@dataclass(frozen=True)
class _Bucket:
    """The starts that a key had left at a point in time. A key without a bucket has all of them."""

    starts: Fraction
    at: datetime

    def left(self, rate: Mapping[str, int], now: datetime) -> Fraction:
        refilled = Fraction(max(0, (now - self.at) // _MICROSECOND) * rate["starts"], rate["per_ms"] * 1000)
        return min(Fraction(rate["starts"]), self.starts + refilled)


class QueueKeys:
    """Chooses the key with the fewest running tasks for its weight, and breaks ties by stride scheduling.

    The lowest *pass* goes first. After a start, a key's next pass is the highest one that has started (the *virtual
    time*) plus 1 / weight. For each start, call `sync_ready_keys`, then `choose` among the keys without a
    `waiting_reason`, and then `count_start`. `defaults` has the queue's limits for each key.
    """

    def __init__(self) -> None:
        self.overrides: dict[str, KeySettings] = {}
        self.holds: dict[str, datetime] = {}
        self._buckets: dict[str, _Bucket] = {}
        self._passes: dict[Key, Fraction] = {None: Fraction(1)}  # in order of assignment, which breaks ties
        self._virtual_time = Fraction(0)

    def change(self, key: str, settings: KeySettings, defaults: KeySettings, *, now: datetime) -> None:
        # A key that has used part of its start rate keeps what is left.
        bucket = self._buckets.pop(key, None)
        rate = self.effective(key, defaults).start_rate
        if bucket is not None and rate is not None:
            left = bucket.left(rate, now)
            if left < rate["starts"]:
                self._buckets[key] = _Bucket(left, now)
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
        rate = settings.start_rate
        if rate is None:
            return None
        left = self._starts_left(key, rate, now)
        if left < 1:
            refill_us = math.ceil((1 - left) * rate["per_ms"] * 1000 / rate["starts"])
            next_at = now + refill_us * _MICROSECOND
            return {"reason": "KEY_START_RATE", "detail": {"fairness_key": key, "next_at": format_instant(next_at)}}
        return None

    def sync_ready_keys(self, ready: Collection[Key]) -> None:
        """Drop the passes of idle keys, and give one to each key that is new or whose weight was raised."""
        self._passes = {key: next_pass for key, next_pass in self._passes.items() if key is None or key in ready}
        for key in ready:
            next_pass = self._virtual_time + self._stride(key)
            if key not in self._passes or next_pass < self._passes[key]:
                self._passes.pop(key, None)
                self._passes[key] = next_pass

    def choose(self, competing: Collection[Key], running: Mapping[Key, int]) -> Key:
        def rank(key: Key) -> tuple[Fraction, Fraction, bool]:
            running_per_weight = running[key] * self._stride(key)
            return running_per_weight, self._passes[key], key is not None  # The tasks without a key win a tie.

        return min((key for key in self._passes if key in competing), key=rank)

    def count_start(self, key: Key, defaults: KeySettings, *, has_more: bool, now: datetime) -> None:
        self._virtual_time = max(self._virtual_time, self._passes.pop(key))
        if has_more or key is None:
            self._passes[key] = self._virtual_time + self._stride(key)
        if key is not None and (rate := self.effective(key, defaults).start_rate) is not None:
            self._buckets[key] = _Bucket(self._starts_left(key, rate, now) - 1, now)

    def _stride(self, key: Key) -> Fraction:
        settings = None if key is None else self.overrides.get(key)
        return Fraction(1, 1 if settings is None else settings.weight)

    def _starts_left(self, key: str, rate: Mapping[str, int], now: datetime) -> Fraction:
        return self._buckets[key].left(rate, now) if key in self._buckets else Fraction(rate["starts"])
