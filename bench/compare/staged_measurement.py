"""Measures one running project on PostgreSQL under several conditions, with empty tasks."""

import time
from collections.abc import Callable, Sequence
from functools import partial

from bench.compare.databases import PostgreSQL
from bench.compare.measurement import Figures
from bench.compare.processes import Program, cpu_seconds
from bench.compare.project_measurement import AFTERMATH_SECONDS, BACK_OFF_SECONDS, WINDOW_SECONDS, ProjectMeasurement
from bench.compare.usage import Usage, timed

WARMING_TASKS = 200


class StagedMeasurement(ProjectMeasurement):
    """Each load runs once, so all CPU times include the cost of counting statements."""

    @property
    def _task(self) -> str:
        return "work"

    @property
    def _database(self) -> PostgreSQL:
        assert isinstance(self._project.database, PostgreSQL)
        return self._project.database

    @property
    def _backlog_tasks(self) -> int:
        return self.workload.scaled_tasks(self.scale)

    def _back_off(self) -> None:
        """Let the polls slow down, and let idle connections report their statistics, which takes ten seconds."""
        time.sleep(BACK_OFF_SECONDS * min(1.0, self.scale))

    def _idle_usage(self, workers: Sequence[Program]) -> Usage:
        return self._usage(workers, partial(time.sleep, WINDOW_SECONDS * self.scale))

    def _paced_usage(self, workers: Sequence[Program], rate: int) -> Usage:
        return self._usage(workers, partial(self._pace, workers[0], rate, WINDOW_SECONDS - AFTERMATH_SECONDS))

    def _backlog_usage(self, workers: Sequence[Program]) -> Usage:
        return self._usage(workers, partial(self._drain, workers[0], self._backlog_tasks))

    def _usage(self, workers: Sequence[Program], action: Callable[[], None]) -> Usage:
        with self._database.tracking(), self._profiling({"worker": workers[0].process.pid}):
            backends, before = self._cpu_by_backend(), self._cpu_by_role(workers)
            seconds = timed(action)
            cpu = {role: used - before[role] for role, used in self._cpu_by_role(workers).items()}
            cpu["backends"] = sum(max(0, used - backends.get(pid, 0)) for pid, used in self._cpu_by_backend().items())
            counts = {
                "statements": self._database.statements(),
                "pages": sum(self._database.pages_by_statement().values()),
            }
        return Usage(seconds, {**{f"{role}_cpu_ms": used * 1000 for role, used in cpu.items()}, **counts})

    def _cpu_by_role(self, workers: Sequence[Program]) -> dict[str, float]:
        """The benchmark's own connection is left out, because counting results gets expensive in a large table."""
        seconds = {
            "producer": sum(cpu_seconds(producer.process.pid) for producer in self._project.producers),
            "command": sum(cpu_seconds(worker.process.pid) for worker in workers),
            "database": cpu_seconds(self.testbed.servers["postgres"].pid) - cpu_seconds(self._database.own_pid),
        }
        return {"total": sum(seconds.values()), **seconds}

    def _cpu_by_backend(self) -> dict[int, float]:
        return {pid: cpu_seconds(pid) for pid in self._database.backend_pids()}

    def _announce(self, prefix: str, figures: Figures) -> Figures:
        """Print the figures, and return them with the prefix in their names."""
        values = ", ".join(f"{name} {samples[0]:.2f}" for name, samples in figures.items() if "." not in name)
        print(f"  {self.system.name}, {self.workload.name}, {prefix}: {values}", flush=True)
        return {f"{prefix}_{name}": samples for name, samples in figures.items()}
