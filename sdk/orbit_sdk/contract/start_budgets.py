"""Counts the starts that a start rate allows. Times are in microseconds."""

from dataclasses import dataclass, replace
from typing import Self


@dataclass(frozen=True, slots=True)
class StartBudget:
    """A token bucket that has room for `starts` starts, and refills evenly over `per_us`.

    `level` is its content at the time `level_at`. To keep it an integer, one start counts as `per_us` units.
    """

    starts: int
    per_us: int
    level: int
    level_at: int

    @classmethod
    def of(cls, starts: int | None, per_ms: int | None, level: int, level_at: int) -> Self | None:
        return None if starts is None or per_ms is None else cls(starts, per_ms * 1000, level, level_at)

    def level_now(self, now_us: int) -> int:
        # If the clock went backwards (for example after a database failover), the level stays unchanged.
        return min(self.starts * self.per_us, self.level + max(0, now_us - self.level_at) * self.starts)

    def left(self, now_us: int) -> int:
        return self.level_now(now_us) // self.per_us

    def after(self, starts: int, now_us: int) -> Self:
        """Returns the budget without these starts. Its level is negative if they were not available."""
        level = self.level_now(now_us) - starts * self.per_us
        return replace(self, level=level, level_at=max(now_us, self.level_at))

    def next_at(self, now_us: int, starts: int = 1) -> int:
        """Returns the earliest time at which this many starts are available. They must fit into the bucket."""
        missing = starts * self.per_us - self.level_now(now_us)
        if missing <= 0:
            return now_us
        refill_us = -(-missing // self.starts)
        return now_us + refill_us
