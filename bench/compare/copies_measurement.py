"""Measures what several instances of a worker command cost, compared with one."""

from collections.abc import Sequence
from contextlib import ExitStack

from bench.compare.deployment import PRODUCERS, START_SECONDS_MAX
from bench.compare.measurement import Figures
from bench.compare.processes import Program, memory_mib
from bench.compare.records import MeasurementFailed
from bench.compare.staged_measurement import WARMING_TASKS, StagedMeasurement
from bench.compare.workloads import COPIES, COPIES_RATE


class CopiesMeasurement(StagedMeasurement):
    def _measure(self) -> Figures:
        with ExitStack() as stack:
            workers = [stack.enter_context(self._project.worker(self._task))]
            figures = self._stage("one", workers)
            workers += [stack.enter_context(self._project.worker(self._task)) for _ in range(COPIES - 1)]
            workers[-1].wait_until(
                lambda: self._project.ready_workers() >= COPIES, f"{COPIES} instances", START_SECONDS_MAX
            )
            figures |= self._stage("several", workers)
        self._verify(first_credit=self._project.enqueued())
        return figures

    def _stage(self, stage: str, workers: Sequence[Program]) -> Figures:
        self._drain(workers[0], WARMING_TASKS * len(workers))
        self._back_off()
        idle = self._idle_usage(workers)
        held: Figures = {
            "memory_mib": [sum(memory_mib(worker.process.pid) for worker in workers)],
            "connections": [self._connections()],
        }
        figures = self._announce(f"{stage}_idle", idle.divided_by(idle.seconds) | held)

        first = self._project.enqueued()
        paced = self._paced_usage(workers, COPIES_RATE).per_task(self._project.enqueued() - first, idle)
        figures |= self._announce(f"{stage}_paced", paced | self._waits(first))

        backlog = self._backlog_usage(workers).per_task(self._backlog_tasks, idle)
        backlog["connections"] = [self._connections()]
        if any(worker.process.poll() is not None for worker in workers):
            raise MeasurementFailed(f"an instance exited: {self._project.log}")
        return figures | self._announce(f"{stage}_backlog", backlog)

    def _connections(self) -> int:
        return self._database.connections() - PRODUCERS
