"""Takes one measurement of a Django project whose producers enqueue while its worker runs."""

import math
import statistics
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

from bench.compare import records
from bench.compare.databases import ServerDatabase
from bench.compare.deployment import PRODUCERS, Deployment
from bench.compare.measurement import Figures, Measurement
from bench.compare.network import on_separate_machines
from bench.compare.processes import Program, cpu_seconds, find_child, memory_mib
from bench.compare.usage import Usage, timed
from bench.compare.workloads import LIGHT_RATES

RAMP_SECONDS = 2.0  # Until enough tasks wait, the producers take more than their share of the CPU.
SATURATED_SECONDS_MIN = 15.0
RECOUNT_SECONDS = 0.5
UNFINISHED_MAX = 500  # This leaves room for the waiting tasks, and for what the slots can finish between two counts.
PACED_SECONDS = 3.0
LIGHT_SECONDS = 15.0
AFTERMATH_SECONDS = 1.0  # Work that follows a result, such as updating an outbox, is part of the cost.
BACK_OFF_SECONDS = 15.0
IDLE_SECONDS = 10.0
WINDOW_SECONDS = 15.0  # Orbit observes its queues once in this time.
CPU_SAMPLES = 3


class ProjectMeasurement(Measurement):
    def take(self) -> Figures:
        """Raises MeasurementFailed."""
        self._project.reset()
        return self._measure()

    def _measure(self) -> Figures:
        return {"sustained": self._sustained, "light": self._light, "cost": self._cost}[self.workload.kind]()

    @property
    def _task(self) -> str:
        return self.system.task

    @property
    def _project(self) -> Deployment:
        return self.testbed.deployment(self.system, self.workload)

    @property
    def _database(self) -> ServerDatabase:
        assert isinstance(self._project.database, ServerDatabase)
        return self._project.database

    def _sustained(self) -> Figures:
        project, figures = self._project, Figures()
        with project.worker(self._task) as worker:
            with self._charging(figures, worker):
                self._saturate(RAMP_SECONDS)
                figures |= self.saturated_rates()
            first = project.enqueued()
            self._pace(worker, figures["rate"][0] / 2, PACED_SECONDS)
        self._verify(first_credit=0)
        return figures | self._waits(first)

    def saturated_rates(self) -> Figures:
        """The rate counts stored results, because a system may start tasks faster than it can store their results."""
        project = self._project
        began, started, stored = time.monotonic(), records.count_starts(project.starts), project.stored_results()
        self._saturate(SATURATED_SECONDS_MIN * max(1.0, self.scale))
        seconds = time.monotonic() - began
        starts, results = records.count_starts(project.starts) - started, project.stored_results() - stored
        if results <= 0:
            raise records.MeasurementFailed(f"no result was stored in {seconds:.0f} s")
        return {"rate": [results / seconds], "start_rate": [starts / seconds]}

    def _light(self) -> Figures:
        """Each load runs twice, because counting statements costs CPU time."""
        project, figures = self._project, Figures()
        rest = partial(time.sleep, WINDOW_SECONDS * self.scale)
        with on_separate_machines(project), project.worker(self._task) as worker:
            self._pace(worker, min(LIGHT_RATES), PACED_SECONDS)  # The first tasks were enqueued before it listened.
            time.sleep(BACK_OFF_SECONDS)
            idle_cpu, idle_database = self._cpu_usage(worker, rest), self._database.usage_during(rest)
            for rate in LIGHT_RATES:
                first, load = project.enqueued(), partial(self._pace, worker, rate, LIGHT_SECONDS)
                cpu = self._cpu_usage(worker, load)
                tasks, waits = project.enqueued() - first, self._waits(first)
                database = self._database.usage_during(load)
                measured = cpu.per_task(tasks, idle_cpu) | database.per_task(tasks, idle_database) | waits
                figures |= {f"{name}_at_{rate}": samples for name, samples in measured.items()}
            backlog = self.workload.scaled_tasks(self.scale)
            drained = self._database.usage_during(partial(self._drain, worker, backlog))
            figures |= {f"drain_{name}": each for name, each in drained.per_task(backlog, idle_database).items()}
        self._verify(first_credit=0)
        idle = idle_cpu.per_second() | idle_database.per_second()
        return figures | {f"idle_{name}": [amount] for name, amount in idle.items()}

    def _cost(self) -> Figures:
        project, figures = self._project, Figures()
        backlog = self.workload.scaled_tasks(self.scale)
        empty, used_when_empty = self._database.bytes_by_table(), self._database.used_bytes()
        with project.worker("work") as worker:
            for _ in range(CPU_SAMPLES):
                with self._charging(figures, worker):
                    project.producers[0].call("enqueue_singly", "work", backlog // 2)
            figures |= self._idle(worker)
            for prefix, tasks in (("backlog_", backlog), ("tenfold_backlog_", 10 * backlog)):
                with self._charging(figures, worker, prefix):
                    project.producers[0].call("enqueue_backlog", "work", tasks)
            first_credit = project.enqueued()
            figures["busy_connections"] = [self._busy_connections()]
            self._finish(worker)
        self._verify(first_credit)
        figures |= self._growth(empty)
        self._database.remove_dead_rows()
        return figures | {"used_bytes": [(self._database.used_bytes() - used_when_empty) / project.enqueued()]}

    def _cpu_usage(self, worker: Program, action: Callable[[], None]) -> Usage:
        with self._profiling({"worker": worker.process.pid}):
            before = self._cpu_seconds(worker)["total"]
            seconds = timed(action)
            return Usage(seconds, {"total_cpu_ms": (self._cpu_seconds(worker)["total"] - before) * 1000})

    def _pace(self, worker: Program, rate: float, seconds: float) -> None:
        project, began = self._project, time.monotonic() + 0.1
        schedule = [began + index / rate for index in range(max(2, round(rate * seconds * self.scale)))]
        for index, producer in enumerate(project.producers):
            producer.send("pace", self._task, schedule[index::PRODUCERS])
        for producer in project.producers:
            producer.receive("pace")
        time.sleep(AFTERMATH_SECONDS)
        self._finish(worker)

    def _drain(self, worker: Program, tasks: int) -> None:
        self._project.producers[0].call("enqueue_backlog", self._task, tasks)
        self._finish(worker)
        time.sleep(AFTERMATH_SECONDS)

    def _waits(self, first: int) -> Figures:
        project = self._project
        starts, due = records.read_starts(project.starts), records.read_due_times(project.due_times)
        waits = records.waits_ms(starts, due, first)
        percentiles = statistics.quantiles(waits, n=100, method="inclusive")
        return {"wait_p50_ms": [percentiles[49]], "wait_p99_ms": [percentiles[98]]}

    def _idle(self, worker: Program) -> Figures:
        database, seconds = self._database, IDLE_SECONDS * self.scale
        time.sleep(BACK_OFF_SECONDS)
        return {
            "idle_statements": [database.usage_during(partial(time.sleep, seconds)).per_second()["statements"]],
            "idle_memory_mib": [memory_mib(worker.process.pid)],
            "idle_connections": [database.connections() - PRODUCERS],
        }

    def _busy_connections(self) -> int:
        """The tasks use the ORM, because an empty task may not need a connection."""
        counts = []
        with self._saturating(RAMP_SECONDS):
            for _ in range(10):
                time.sleep(RAMP_SECONDS / 10)
                counts.append(self._database.connections())
        return max(counts) - PRODUCERS

    def _growth(self, empty: dict[str, int]) -> Figures:
        database, tasks = self._database, self._project.enqueued()
        sizes = database.bytes_by_table()
        del sizes["project_account"]
        growth = {table: (size - empty[table]) / tasks for table, size in sizes.items() if size > empty[table]}
        return {"bytes": [sum(growth.values())], **{f"bytes.{table}": [size] for table, size in growth.items()}}

    def _saturate(self, seconds: float) -> None:
        """Unfinished tasks are limited, so that starts cannot take the CPU time that storing their results needs."""
        until = time.monotonic() + seconds
        while time.monotonic() < until:
            with self._saturating(RECOUNT_SECONDS, self._project.stored_results() + UNFINISHED_MAX):
                pass

    @contextmanager
    def _saturating(self, seconds: float, tasks_max: float = math.inf) -> Iterator[None]:
        """Keep the worker busy. The block ends when the time has passed."""
        until = time.monotonic() + seconds
        for producer in self._project.producers:
            producer.send("saturate", self._task, until, tasks_max)
        yield
        for producer in self._project.producers:
            producer.receive("saturate")

    @contextmanager
    def _charging(self, figures: Figures, worker: Program, prefix: str = "") -> Iterator[None]:
        """Add the CPU time per task that the block enqueues, up to the last result, to the figures."""
        with self._profiling({"worker": worker.process.pid}):
            first, before = self._project.enqueued(), self._cpu_seconds(worker)
            yield
            self._finish(worker)
            tasks, after = self._project.enqueued() - first, self._cpu_seconds(worker)
        if tasks == 0:
            raise records.MeasurementFailed("the producers enqueued nothing")
        for role, seconds in after.items():
            figures.setdefault(f"{prefix}{role}_cpu_ms", []).append((seconds - before[role]) * 1000 / tasks)

    def _cpu_seconds(self, worker: Program) -> dict[str, float]:
        servers = [self.testbed.servers[name] for name in self.workload.servers_of(self.system)]
        seconds = {
            "producer": sum(cpu_seconds(producer.process.pid) for producer in self._project.producers),
            "worker": cpu_seconds(worker.process.pid),
            "database": sum(cpu_seconds(server.pid) for server in servers),
        }
        if self.system.is_orbit:
            seconds["node"] = cpu_seconds(find_child(worker.process.pid, "orbit_embedded"))
            seconds["worker"] -= seconds["node"]
        return {"total": sum(seconds.values()), **seconds}

    def _finish(self, worker: Program) -> None:
        self._project.await_results(worker, 60 + self._project.enqueued() / 50)

    def _verify(self, first_credit: int) -> None:
        tasks = self._project.enqueued()
        records.verify(records.read_starts(self._project.starts), tasks)
        records.verify_balances(self._project.balances(), range(first_credit, tasks))
