"""Measures how fast retention deletes from a distant database, and how that changes the wait of running tasks."""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace

from bench.compare import old_tasks
from bench.compare.deployment import PRODUCERS
from bench.compare.measurement import Figures
from bench.compare.network import on_separate_machines
from bench.compare.processes import Program
from bench.compare.project_measurement import RAMP_SECONDS, ProjectMeasurement
from bench.compare.records import MeasurementFailed

OLD_TASKS = 40_000
QUIET_SECONDS = 40.0  # A node's first round of retention begins 96 to 144 s after its start.
FIRST_ROUND_SECONDS_MAX = 200.0
DELETING_SECONDS_MAX = 60.0
SLICE_SECONDS = 2.0


class RetentionMeasurement(ProjectMeasurement):
    """The waits are those of empty tasks that arrive at half the rate that the instance sustains."""

    @property
    def _task(self) -> str:
        return "work"

    def _measure(self) -> Figures:
        project, database = self._project, self._database
        with on_separate_machines(project):
            with project.worker(self._task) as worker:
                self._saturate(RAMP_SECONDS)
                (rate,) = self.saturated_rates()["rate"]
                self._finish(worker)
            stored = old_tasks.add(database, round(OLD_TASKS * self.scale))
            with self._without_old_results(), project.worker(self._task) as worker:
                self._pace_until(worker, rate / 2, lambda: False, RAMP_SECONDS)
                quiet, _ = self._pace_until(worker, rate / 2, lambda: False, QUIET_SECONDS)
                if old_tasks.count(database) < stored:
                    raise MeasurementFailed("retention began while the wait without it was measured")
                worker.wait_until(lambda: self._has_begun(stored), "retention to begin", FIRST_ROUND_SECONDS_MAX)
                busy, deleting_rate = self._while_deleting(worker, rate / 2)
            old_tasks.add_entries(database, round(OLD_TASKS * self.scale))
            with self._without_old_results(), project.worker(self._task) as worker:
                outbox_busy, outbox_rate = self._while_deleting_entries(worker, rate / 2)
        self._verify(first_credit=project.enqueued())
        return {
            "rate": [rate],
            "deleting_rate": [deleting_rate],
            "rate_ratio": [deleting_rate / rate],
            "wait_p99_ms": [quiet],
            "deleting_wait_p99_ms": [busy],
            "wait_ratio": [busy / quiet],
            "outbox_rate_ratio": [outbox_rate / rate],
            "outbox_wait_ratio": [outbox_busy / quiet],
        }

    def _has_begun(self, stored: int) -> bool:
        time.sleep(0.2)
        return old_tasks.count(self._database) < stored

    def _while_deleting(self, worker: Program, rate: float) -> tuple[float, float]:
        """Return the p99 of the wait, and the tasks deleted per second. Their keys go last, if time is left."""
        database = self._database
        stored = left = old_tasks.count(database)

        def is_done() -> bool:
            nonlocal left
            left = left and old_tasks.count(database)
            return not left and not old_tasks.has_keys(database)

        wait_ms, seconds = self._pace_until(worker, rate, is_done, DELETING_SECONDS_MAX * self.scale)
        return wait_ms, (stored - left) / seconds

    def _while_deleting_entries(self, worker: Program, rate: float) -> tuple[float, float]:
        """Return the p99 of the wait, and the outbox entries deleted per second."""
        counts = [old_tasks.count_entries(self._database)]

        def is_done() -> bool:
            counts.append(old_tasks.count_entries(self._database))
            return counts[-1] == 0

        wait_ms, seconds = self._pace_until(worker, rate, is_done, DELETING_SECONDS_MAX * self.scale)
        return wait_ms, (counts[0] - counts[-1]) / seconds

    def _pace_until(
        self, worker: Program, rate: float, is_done: Callable[[], bool], seconds_max: float
    ) -> tuple[float, float]:
        """Enqueue tasks evenly. Return the p99 of their wait, and the seconds until the last call of `is_done`."""
        project = self._project
        first, began = project.enqueued(), time.monotonic()
        while True:
            start = time.monotonic()
            schedule = [start + (index + 1) / rate for index in range(max(2, round(rate * SLICE_SECONDS)))]
            for index, producer in enumerate(project.producers):
                producer.send("pace", self._task, schedule[index::PRODUCERS])
            for producer in project.producers:
                producer.receive("pace")
            if is_done() or time.monotonic() - began >= seconds_max:
                break
        seconds = time.monotonic() - began
        self._finish(worker)
        return self._waits(first)["wait_p99_ms"][0], seconds

    @contextmanager
    def _without_old_results(self) -> Iterator[None]:
        project, setup = self._project, self._project.setup
        project.setup = replace(setup, succeeded=f"{setup.succeeded} AND task_id > '{old_tasks.id_bound()}'")
        try:
            yield
        finally:
            project.setup = setup
