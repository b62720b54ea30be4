"""Takes one measurement of `celery worker` in a large project with default settings."""

import time
from collections.abc import Callable
from functools import partial

from bench.compare.celery_deployment import CeleryDeployment, deployed
from bench.compare.measurement import Figures, Measurement
from bench.compare.processes import Program, cpu_seconds, memory_mib
from bench.compare.workloads import PACED_RATE

WARMING_TASKS = 50
RECYCLED_CHILDREN = 30
IDLE_SECONDS = 3.0


class CeleryMeasurement(Measurement):
    def take(self) -> Figures:
        """Raises MeasurementFailed."""
        with deployed(self.testbed, self.system, self.workload) as project:
            # This worker comes first, so that the other one neither migrates nor compiles bytecode.
            with project.worker("--max-tasks-per-child", "1") as worker:
                figures = self._recycling(project, worker)
            with project.worker() as worker:
                figures |= self._start(project, worker)
                figures |= self._tasks(project, worker)
                figures |= _cpu("idle", project, worker, partial(time.sleep, IDLE_SECONDS), IDLE_SECONDS)
                figures |= self._memory(project, worker)
        return figures

    def _recycling(self, project: CeleryDeployment, worker: Program) -> Figures:
        tasks = round(RECYCLED_CHILDREN * self.scale)
        project.run(worker, "one_query", self.workload.slots)
        return _cpu("recycling", project, worker, partial(project.run, worker, "no_query", tasks), tasks)

    def _start(self, project: CeleryDeployment, worker: Program) -> Figures:
        figures = {"start_cpu_ms": [cpu_seconds(worker.process.pid) * 1000]}
        return figures | _cpu("first", project, worker, partial(project.run, worker, "first", self.workload.slots), 1)

    def _tasks(self, project: CeleryDeployment, worker: Program) -> Figures:
        """Statements are counted in a run of their own, because counting costs CPU time."""
        figures, burst = Figures(), self.workload.scaled_tasks(self.scale)
        for task in ("one_query", "no_query"):
            project.run(worker, task, WARMING_TASKS)
            for load, tasks, interval in (("burst", burst, 0), ("paced", burst // 2, 1 / PACED_RATE)):
                name, run = f"{load}_{task}", partial(project.run, worker, task, tasks, interval)
                sessions = project.database.sessions()
                with self._profiling({name: worker.process.pid}):
                    figures |= _cpu(name, project, worker, run, tasks)
                figures[f"{name}_connections"] = [(project.database.sessions() - sessions) / tasks]
                if task == "no_query":
                    figures[f"{name}_statements"] = [project.database.usage_during(run).amounts["statements"] / tasks]
        return figures

    def _memory(self, project: CeleryDeployment, worker: Program) -> Figures:
        """A full collection, which a long-lived child eventually runs, copies pages that it shared with its parent."""
        before = memory_mib(worker.process.pid)
        project.run(worker, "collect_garbage", self.workload.slots)
        return {"memory_mib": [before], "collected_memory_mib": [memory_mib(worker.process.pid)]}


def _cpu(name: str, project: CeleryDeployment, worker: Program, action: Callable[[], None], units: float) -> Figures:
    """Return the CPU time of each process during the action, divided by its tasks or seconds."""
    before = project.cpu_seconds(worker)
    action()
    after = project.cpu_seconds(worker)
    return {f"{name}_{role}_cpu_ms": [(after[role] - before[role]) * 1000 / units] for role in after}
