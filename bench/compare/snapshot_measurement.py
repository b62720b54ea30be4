"""Measures what a task costs PostgreSQL while an old snapshot keeps dead rows from being removed."""

import time
from dataclasses import dataclass

from bench.compare.measurement import Figures
from bench.compare.processes import Program
from bench.compare.staged_measurement import WARMING_TASKS, StagedMeasurement
from bench.compare.systems import ORBIT_COUNTER_TABLES
from bench.compare.workloads import SNAPSHOT_RATE

SIZES = (20_000, 100_000)
FILL_SECONDS_MAX = 600


@dataclass(frozen=True)
class SnapshotMeasurement(StagedMeasurement):
    """Idle use is not subtracted, because slower polls are part of what a snapshot costs."""

    sizes: tuple[int, int] = SIZES
    fill_seconds_max: float = FILL_SECONDS_MAX

    def _measure(self) -> Figures:
        with self._project.worker(self._task) as worker:
            self._drain(worker, WARMING_TASKS)
            figures = self._backlog_and_idle("none", worker) | self._paced("none", worker)
            with self._database.holding_snapshot():
                first = self._project.enqueued()
                figures |= self._announce("early", self.fill(worker, first, self.sizes[0]))
                self._back_off()
                figures |= self._paced("early", worker)
                figures |= self._announce("late", self.fill(worker, first, self.sizes[1]))
                figures |= self._backlog_and_idle("late", worker)
        self._verify(first_credit=self._project.enqueued())
        return figures

    def fill(self, worker: Program, first: int, size: int) -> Figures:
        """Run backlogs until `size` tasks have ended since the task `first`, or until the time is up."""
        project, began = self._project, time.monotonic()
        while (reached := project.enqueued() - first) < size and time.monotonic() - began < self.fill_seconds_max:
            project.producers[0].call("enqueue_backlog", self._task, min(self._backlog_tasks, size - reached))
            self._finish(worker)
        return {"tasks": [reached], "wanted_tasks": [size], "fill_seconds": [time.monotonic() - began]}

    def _backlog_and_idle(self, stage: str, worker: Program) -> Figures:
        backlog = self._backlog_usage([worker]).divided_by(self._backlog_tasks)
        figures = self._announce(f"{stage}_backlog", backlog | self._statement_pages(self._backlog_tasks))
        self._back_off()
        idle = self._idle_usage([worker])
        per_second = idle.divided_by(idle.seconds) | self._statement_pages(idle.seconds)
        return figures | self._announce(f"{stage}_idle", per_second)

    def _paced(self, stage: str, worker: Program) -> Figures:
        first, before = self._project.enqueued(), self._database.pages_by_table()
        usage = self._paced_usage([worker], SNAPSHOT_RATE)
        tasks, by_table = self._project.enqueued() - first, self._database.pages_by_table() - before
        figures = usage.divided_by(tasks) | self._waits(first) | self._statement_pages(tasks)
        figures |= {f"pages_by_table.{table}": [pages / tasks] for table, pages in by_table.most_common()}
        if self.system.is_orbit:
            counter_pages = sum(by_table[table] for table in ORBIT_COUNTER_TABLES)
            figures["counter_percent"] = [100 * counter_pages / usage.amounts["pages"]]
        return self._announce(f"{stage}_paced", figures)

    def _statement_pages(self, units: float) -> Figures:
        """Split the pages of the latest load, per task or per second."""
        ranked = self._database.pages_by_statement().most_common()
        return {f"pages_by_statement.{statement}": [pages / units] for statement, pages in ranked if pages}
