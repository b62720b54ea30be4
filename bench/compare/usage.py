"""What a system used during a period, and how much of it was due to its tasks."""

import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Self


@dataclass(frozen=True)
class Usage:
    seconds: float
    amounts: Mapping[str, float]

    def per_task(self, tasks: int, idle: Self) -> dict[str, list[float]]:
        """Return figures without what the idle system would have used in the same time."""
        idle_rates = idle.per_second()
        return {name: [(amount - idle_rates[name] * self.seconds) / tasks] for name, amount in self.amounts.items()}

    def divided_by(self, units: float) -> dict[str, list[float]]:
        """Return figures per task or per second that include idle use."""
        return {name: [amount / units] for name, amount in self.amounts.items()}

    def per_second(self) -> dict[str, float]:
        return {name: amount / self.seconds for name, amount in self.amounts.items()}


def timed(action: Callable[[], object]) -> float:
    """Run the action, and return the seconds that it took."""
    began = time.monotonic()
    action()
    return time.monotonic() - began
