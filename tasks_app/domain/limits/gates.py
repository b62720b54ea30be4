"""Decides whether a queue or an application may run another task.

Gates are read without locks, so the guarded updates of the counters make the final decision. A count with a limit is
never split into count parts, so the column `running` has all of it.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

from tasks_app.domain.limits.quotas import StartBudget

_COLUMNS = ("max_running", "running", "start_rate_starts", "start_rate_per_ms", "start_level", "start_level_at")

# The SQL below expects `orbit_queue` under the alias `q` and `orbit_application` under the alias `a`.
GATE_COLUMNS = ", ".join(f"{alias}.{column}" for alias in ("q", "a") for column in _COLUMNS)
# The SQL form of "not paused, and neither gate `is_full`". It ignores start rates.
HAS_FREE_PERMIT_SQL = (
    "NOT q.paused AND (q.max_running IS NULL OR q.running < q.max_running)"
    " AND (a.max_running IS NULL OR a.running < a.max_running)"
)


class Gate(NamedTuple):
    max_running: int | None
    running: int
    budget: StartBudget | None

    @property
    def free_permits(self) -> int | None:
        """It is None without a limit, and negative above one."""
        return None if self.max_running is None else self.max_running - self.running

    @property
    def is_full(self) -> bool:
        free = self.free_permits
        return free is not None and free < 1

    @property
    def excess(self) -> int:
        """The number of tasks above a `max_running` that was lowered after they were claimed."""
        return max(0, -(self.free_permits or 0))

    def after(self, running_change: int) -> Gate:
        return Gate(self.max_running, self.running + running_change, self.budget)


def gates_from(columns: Sequence[Any]) -> tuple[Gate, Gate]:
    return _gate(*columns[: len(_COLUMNS)]), _gate(*columns[len(_COLUMNS) :])


def _gate(max_running: int | None, running: int, *start_rate: Any) -> Gate:
    return Gate(max_running, running, StartBudget.of(*start_rate))
