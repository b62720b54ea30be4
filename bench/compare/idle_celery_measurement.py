"""Measures what the large project's Celery workers cost while they are idle, with one worker for each queue."""

import time
from collections.abc import Sequence
from contextlib import ExitStack

from bench.compare.celery_deployment import deployed
from bench.compare.databases import PostgreSQL
from bench.compare.measurement import Figures, Measurement
from bench.compare.processes import Program, cpu_seconds, memory_mib
from bench.compare.project_measurement import BACK_OFF_SECONDS, WINDOW_SECONDS
from bench.compare.records import MeasurementFailed
from bench.compare.workloads import IDLE_QUEUES

CONNECTION_SAMPLES = 5


class IdleCeleryMeasurement(Measurement):
    def take(self) -> Figures:
        """Raises MeasurementFailed."""
        with deployed(self.testbed, self.system, self.workload) as project, ExitStack() as stack:
            workers = [stack.enter_context(project.worker("-Q", queue, "-n", f"{queue}@%h")) for queue in IDLE_QUEUES]
            for worker, queue in zip(workers, IDLE_QUEUES, strict=True):
                project.run(worker, "one_query", self.workload.tasks, queue=queue)
            project.producer.call("disconnect")
            time.sleep(BACK_OFF_SECONDS * min(1.0, self.scale))
            with self._profiling({"worker": workers[0].process.pid}):
                figures = self._idle(project.database, workers)
            if any(worker.process.poll() is not None for worker in workers):
                raise MeasurementFailed(f"a worker exited: {workers[0].log}")
            return figures | {"memory_mib": [sum(memory_mib(worker.process.pid) for worker in workers)]}

    def _idle(self, database: PostgreSQL, workers: Sequence[Program]) -> Figures:
        began, before = time.monotonic(), self._cpu_seconds(database, workers)
        connections = []
        for _ in range(CONNECTION_SAMPLES):
            time.sleep(WINDOW_SECONDS * self.scale / CONNECTION_SAMPLES)
            connections.append(database.connections())
        seconds, after = time.monotonic() - began, self._cpu_seconds(database, workers)
        figures = {f"{role}_cpu_ms": [(after[role] - before[role]) * 1000 / seconds] for role in after}
        return figures | {"connections": [max(connections)]}

    def _cpu_seconds(self, database: PostgreSQL, workers: Sequence[Program]) -> dict[str, float]:
        servers = [self.testbed.servers[name] for name in self.workload.servers_of(self.system)]
        seconds = {
            "command": sum(cpu_seconds(worker.process.pid) for worker in workers),
            "database": sum(cpu_seconds(server.pid) for server in servers) - cpu_seconds(database.own_pid),
        }
        return {"total": sum(seconds.values()), **seconds}
