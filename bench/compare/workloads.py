"""The workloads, and the systems that each one applies to."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Literal, Self

from bench.compare.systems import ENGINES, FLEET_ENGINES, System

LIGHT_RATES = (3, 30)  # tasks per second
PACED_RATE = 30  # tasks per second, in `celery-worker`
COST_KINDS = ("light", "cost", "retention")
ROUND_TRIP_MS, COMMIT_MS = 1, 2  # of a database across a network
SLOWDOWN = 10  # by default
SLOWDOWN_MAX = 50  # PostgreSQL delays a commit by at most 100 ms.
WITH_PEER = ("orbit-django", "dj_queue")


@dataclass(frozen=True)
class Fleet:
    title: str = ""
    systems: tuple[str, ...] = ("orbit-django",)
    copies: tuple[int, ...] = (8,)
    slots: int = 10  # of each instance
    slowdown: int = SLOWDOWN
    task_ms: int = 100  # the mean, at real speed
    functions: int = 30
    keys: int = 0
    options: Mapping[str, object] = field(default_factory=dict)  # of Orbit's backend
    is_separate: bool = False  # The servers run separately, and HTTP clients submit during the measurement.
    is_relayed: bool = False  # The backlog is in the outbox, and accepted tasks count instead of results.
    load: float = 0  # If set, there is no backlog, and tasks arrive at this share of the rate that the slots allow.


@dataclass(frozen=True)
class Workload:
    name: str
    kind: Literal["sustained", "light", "cost", "celery", "retention", "fleet"]
    engine: str
    tasks: int = 0  # the size of a backlog or a burst; "sustained" and "fleet" run for a fixed time instead
    task_ms: int = 0  # only for the kind "celery"
    slots: int = 10  # only for the kind "celery"
    fleet: Fleet = field(default_factory=Fleet)  # only for the kind "fleet"

    def with_copies_max(self, copies_max: int) -> Self:
        copies = sorted({min(copies, copies_max) for copies in self.fleet.copies})
        return replace(self, fleet=replace(self.fleet, copies=tuple(copies)))

    def with_slowdown(self, slowdown: int) -> Self:
        """A workload at real speed stays as it is."""
        return self if self.fleet.slowdown == 1 else replace(self, fleet=replace(self.fleet, slowdown=slowdown))

    def rounds_of(self, rounds: int) -> int:
        """The COST_KINDS take over a minute per system, and measure no rate that a slow minute would distort."""
        return 1 if self.kind in COST_KINDS else rounds

    def servers_of(self, system: System) -> list[str]:
        """Return the servers that must run. Celery on Redis needs its broker beside the project's database."""
        return [self.engine, "redis"] if system.setup.uses_redis else [self.engine]

    @property
    def environment(self) -> str:
        """The name of a file in requirements/compare."""
        return "large" if self.kind == "celery" else "project"

    def applies_to(self, system: System) -> bool:
        if self.kind == "fleet":
            return system.name in self.fleet.systems
        if self.kind == "celery":
            return system.name in ("orbit-celery", "celery")
        if self.kind == "retention":
            return system.name == "orbit-django"
        if self.kind in COST_KINDS:
            return system.name in WITH_PEER
        return self.engine in system.setup.engines

    def scaled_tasks(self, scale: float) -> int:
        return round(self.tasks * scale)


def _fleet(name: str, fleet: Fleet, engine: str = "postgres") -> Workload:
    return Workload(name, "fleet", engine, fleet=fleet)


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
_SHORT_TASK_SYSTEMS = ("orbit-django", "orbit-django-retry", "dj_queue")
SHORT_TASKS = _fleet("short-tasks", Fleet(systems=_SHORT_TASK_SYSTEMS, copies=(1,), slowdown=1, task_ms=20))
MANY_SLOTS = _fleet("many-slots", replace(SHORT_TASKS.fleet, title="Tasks of 20 ms, 32 slots", slots=32))
_ALL = (
    *(Workload(f"sustained-{engine}", "sustained", engine) for engine in ENGINES),
    *(Workload(f"light-{engine}", "light", engine, tasks=1000) for engine in ENGINES),
    *(Workload(f"cost-{engine}", "cost", engine, tasks=1000) for engine in ENGINES),
    *(Workload(f"retention-{engine}", "retention", engine) for engine in ENGINES),
    Workload("celery-worker", "celery", "postgres", tasks=300, task_ms=20),
    SHORT_TASKS,
    MANY_SLOTS,
    *FLEETS,
    *ARRIVALS,
)
WORKLOADS = {workload.name: workload for workload in _ALL}
