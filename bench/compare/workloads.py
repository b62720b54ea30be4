"""The workloads. Those without an engine are sized to take a few seconds on two cores."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Literal, Self

from bench.compare.systems import CELERY_APP, ENGINES, FLEET_ENGINES, SYSTEMS, System

LIGHT_RATES = (3, 30)  # tasks per second
PACED_RATE = 30  # tasks per second, in `celery-worker`
COPIES = 4
COPIES_RATE, SNAPSHOT_RATE = 10, 5  # tasks per second
COST_KINDS = ("light", "cost", "copies", "snapshot")
CELERY_KINDS = ("celery", "celery-idle")
IDLE_QUEUES = ("celery", "mail", "search", "reports", "backups")
ROUND_TRIP_MS, COMMIT_MS = 1, 2  # of a database across a network
SLOWDOWN = 10
WITH_PEER = ("orbit-django", "dj_queue")


@dataclass(frozen=True)
class Fleet:
    title: str = ""
    systems: tuple[str, ...] = ("orbit-django",)
    copies: tuple[int, ...] = (8,)
    slowdown: int = SLOWDOWN
    functions: int = 30
    keys: int = 0
    options: Mapping[str, object] = field(default_factory=dict)  # of Orbit's backend
    is_separate: bool = False  # The servers run separately, and HTTP clients submit during the measurement.
    is_relayed: bool = False  # The backlog is in the outbox, and accepted tasks count instead of results.
    load: float = 0  # If set, there is no backlog, and tasks arrive at this share of the rate that the slots allow.


@dataclass(frozen=True)
class Workload:
    name: str
    kind: Literal[
        "backlog",
        "latency",
        "bulk",
        "single",
        "sustained",
        "light",
        "cost",
        "celery",
        "celery-idle",
        "copies",
        "snapshot",
        "fleet",
    ]
    tasks: int  # for "latency", the smallest number of samples; for "light", its backlog; "sustained" ignores it
    task_ms: int = 0
    slots: int = 10
    delayed: bool = False  # The worker and the node reach the database through the delaying proxy.
    peers: tuple[str, ...] | None = None  # None means all.
    engine: str | None = None  # With an engine, each system runs in one Django project, as its `setup` says.
    fleet: Fleet = field(default_factory=Fleet)  # only for that kind

    def with_copies_max(self, copies_max: int) -> Self:
        copies = sorted({min(copies, copies_max) for copies in self.fleet.copies})
        return replace(self, fleet=replace(self.fleet, copies=tuple(copies)))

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
        if self.kind in CELERY_KINDS:
            return "large"
        return "project" if self.engine else system.environment

    def applies_to(self, system: System) -> bool:
        if self.kind == "fleet":
            return system.name in self.fleet.systems
        if self.kind in CELERY_KINDS:
            return system.name in ("orbit-celery", "celery")
        if self.kind in COST_KINDS:
            return system.name in WITH_PEER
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


def _fleet(name: str, fleet: Fleet, engine: str = "postgres") -> Workload:
    return Workload(name, "fleet", 0, engine=engine, fleet=fleet)


# A policy, a limit and the use of keys outlast a measurement, so each has its own namespace.
_KEYS = {"NODE": {"NAMESPACE": "keys"}}
_LIMIT = {"NODE": {"NAMESPACE": "limit"}, "QUEUE_LIMITS": {"default": {"max_running": 10_000}}}
_STRICT = {"NODE": {"NAMESPACE": "strict"}, "POLICY": "STRICT"}
FLEETS = (
    _fleet("fleet", Fleet("30 task functions", WITH_PEER, copies=(1, 2, 4, 8))),
    _fleet("fleet-keys", Fleet("100 fairness keys", functions=1, keys=100, options=_KEYS)),
    *(
        _fleet(f"fleet-one-{engine}", Fleet(f"Real speed on {title}", WITH_PEER, copies=(1,), slowdown=1), engine)
        for engine, title in FLEET_ENGINES.items()
    ),
    _fleet("fleet-limit", Fleet("A queue with `max_running`", options=_LIMIT)),
    _fleet("fleet-relay", Fleet("Relaying the outbox", copies=(2,), is_relayed=True)),
    _fleet("fleet-strict", Fleet("The `STRICT` policy", options=_STRICT)),
    _fleet("fleet-http", Fleet("HTTP clients of separate servers", copies=(4,), is_separate=True)),
    _fleet("fleet-celery", Fleet("Celery tasks", ("orbit-celery",))),
    *(_fleet(f"fleet-{engine}", Fleet(FLEET_ENGINES[engine], WITH_PEER), engine) for engine in ("mariadb", "mysql")),
)
ARRIVALS = (
    _fleet("arrivals-keys", Fleet("100 fairness keys", WITH_PEER, functions=1, keys=100, options=_KEYS, load=1)),
    _fleet("arrivals-wait", Fleet("30 task functions", WITH_PEER, load=0.5)),
)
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
    Workload("celery-idle", "celery-idle", 10, task_ms=20, slots=2, engine="postgres"),
    *FLEETS,
    *ARRIVALS,
)
WORKLOADS = {workload.name: workload for workload in _ALL}
