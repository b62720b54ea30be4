"""The workloads. Each is sized to take at most about three seconds on two cores."""

from dataclasses import dataclass
from typing import Literal

from bench.compare.systems import System


@dataclass(frozen=True)
class Workload:
    name: str
    kind: Literal["backlog", "latency", "bulk", "single"]
    tasks: int  # for "latency", the smallest number of samples
    task_ms: int = 0
    slots: int = 10
    delayed: bool = False  # The worker and the node reach the database through the delaying proxy.
    peers: tuple[str, ...] | None = None  # None means all.

    def applies_to(self, system: System) -> bool:
        if system.retry and self.kind != "backlog":
            return False  # The retry policy matters when slots are busy. Leaving these out shortens the run.
        if self.kind == "bulk":
            return system.bulk_size is not None
        return system.is_orbit or self.peers is None or system.name in self.peers

    def tasks_for(self, system: System, scale: float) -> int:
        is_capped = self.kind == "backlog" and system.backlog_max is not None
        tasks = min(self.tasks, system.backlog_max or 0) if is_capped else self.tasks
        return round(tasks * scale)


_ALL = (
    Workload("20ms", "backlog", 1000, task_ms=20),
    Workload("100ms", "backlog", 250, task_ms=100),
    Workload("noop", "backlog", 2000),
    Workload("latency", "latency", 5),
    Workload("bulk", "bulk", 4800),
    Workload("single", "single", 300),
    Workload("100slots", "backlog", 1200, task_ms=100, slots=100, peers=("dj_queue",)),
    Workload("delay", "backlog", 500, task_ms=20, delayed=True, peers=("dj_queue",)),
)
WORKLOADS = {workload.name: workload for workload in _ALL}
