"""The workloads. Those without an engine are sized to take a few seconds on two cores."""

from dataclasses import dataclass
from typing import Literal

from bench.compare.systems import CELERY_APP, ENGINES, SYSTEMS, System

LIGHT_RATES = (3, 30)  # tasks per second
PACED_RATE = 30  # tasks per second, in `celery-worker`
COPIES = 4
COPIES_RATE, SNAPSHOT_RATE = 10, 5  # tasks per second
COST_KINDS = ("light", "cost", "copies", "snapshot")


@dataclass(frozen=True)
class Workload:
    name: str
    kind: Literal["backlog", "latency", "bulk", "single", "sustained", "light", "cost", "celery", "copies", "snapshot"]
    tasks: int  # for "latency", the smallest number of samples; for "light", its backlog; "sustained" ignores it
    task_ms: int = 0
    slots: int = 10
    delayed: bool = False  # The worker and the node reach the database through the delaying proxy.
    peers: tuple[str, ...] | None = None  # None means all.
    engine: str | None = None  # With an engine, each system runs in one Django project, as its `setup` says.

    def rounds_of(self, rounds: int) -> int:
        """The COST_KINDS take over a minute per system, and measure no rate that a slow minute would distort."""
        return 1 if self.kind in COST_KINDS else rounds

    def server_of(self, system: System) -> str:
        return self.engine or system.server

    def servers_of(self, system: System) -> list[str]:
        """Celery on Redis needs its broker beside a project's database."""
        broker = ["redis"] if self.engine and system.server == "redis" else []
        return [self.server_of(system), *broker]

    def environment_of(self, system: System) -> str:
        if self.kind == "celery":
            return "large"
        return "project" if self.engine else system.environment

    def applies_to(self, system: System) -> bool:
        if self.kind == "celery":
            return system.name in ("orbit-celery", "celery")
        if self.kind in COST_KINDS:
            return system.name in ("orbit-django", "dj_queue")
        if self.kind == "sustained":
            return system.setup is not None and self.engine in system.setup.engines
        if system.django_app == CELERY_APP:
            return self.applies_to(SYSTEMS["celery"])
        if system.environment == "project":
            return False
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
    *(Workload(f"sustained-{engine}", "sustained", 0, engine=engine) for engine in ENGINES),
    *(Workload(f"light-{engine}", "light", 1000, engine=engine) for engine in ENGINES),
    *(Workload(f"cost-{engine}", "cost", 1000, engine=engine) for engine in ENGINES),
    Workload("copies", "copies", 2000, engine="postgres"),
    Workload("snapshot", "snapshot", 2000, engine="postgres"),
    Workload("celery-worker", "celery", 300, task_ms=20, engine="postgres"),
)
WORKLOADS = {workload.name: workload for workload in _ALL}
