"""Takes one measurement: one workload on one system."""

import random
import signal
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass

from bench.compare import servers
from bench.compare.processes import Program, cpu_seconds, memory_mib, running
from bench.compare.records import count_starts, read_starts, tasks_per_second, verify
from bench.compare.systems import CELERY_APP, System
from bench.compare.testbed import Testbed, python_of
from bench.compare.workloads import Workload

Figures = dict[str, list[float]]  # Each figure has one sample, except the latency.

LATENCY_SECONDS = 2.0
SETTLE_SECONDS = 0.3  # for a duplicate to show up
COUNTERS = {
    "log_flushes": "Innodb_log_writes",  # MariaDB does not count log flushes, but nearly every log write has one.
    "flushes": "Innodb_data_fsyncs",  # Also counts the flushes of a table's file when it grows.
    "commits": "Com_commit",
    "statements": "Questions",
}


@dataclass(frozen=True)
class Measurement:
    testbed: Testbed
    system: System
    workload: Workload
    scale: float = 1.0
    profile: str | None = None  # "gil" or "wall"

    def take(self) -> Figures:
        """Raises MeasurementFailed."""
        client = self.testbed.reset(self.system, self.workload)
        measure = {"backlog": self._backlog, "latency": self._latency}.get(self.workload.kind, self._enqueue)
        return measure(client, self.workload.tasks_for(self.system, self.scale))

    def _backlog(self, client: Program, tasks: int) -> Figures:
        figures: Figures = {}
        with self._draining(figures, client, tasks) as worker:
            self._await_starts(worker, 1)
            with self._watching(figures, tasks, worker=worker):
                self._await_starts(worker, tasks)
                stored_at = self._await_results(worker, tasks)
            time.sleep(SETTLE_SECONDS)
            figures["worker_memory_mib"] = [memory_mib(worker.process.pid)]
        starts = read_starts(self.testbed.records)
        verify(starts, tasks)
        return {"rate": [tasks_per_second(starts, stored_at)], **figures}

    @contextmanager
    def _draining(self, figures: Figures, client: Program, tasks: int) -> Iterator[Program]:
        """Enqueue all tasks, then start a worker. Its start-up is part of the counters, but not of the rate.

        Celery on Orbit must start its children first, so it gets the tasks afterwards, in one transaction.
        """
        if self.system.django_app == CELERY_APP:
            with self.testbed.worker(self.system, self.workload) as worker:
                client.call("fill_at_once", tasks)
                with self._counting(figures, tasks):
                    yield worker
        else:
            client.call("fill", tasks, self.system.bulk_size)
            with self._counting(figures, tasks), self.testbed.worker(self.system, self.workload) as worker:
                yield worker

    def _latency(self, client: Program, samples_min: int) -> Figures:
        """Enqueue one task at a time for an idle worker. The first task only shows that the worker is ready."""
        with self.testbed.worker(self.system, self.workload) as worker:
            enqueued_at = [client.call("enqueue", 0)[0]]
            self._await_starts(worker, 1)
            deadline = time.monotonic() + LATENCY_SECONDS * self.scale
            with self._profiling({"worker": worker.process.pid, **self._node()}):
                while len(enqueued_at) <= samples_min or time.monotonic() < deadline:
                    time.sleep(random.uniform(*self.system.pause_seconds))
                    enqueued_at.append(client.call("enqueue", len(enqueued_at))[0])
                    self._await_starts(worker, len(enqueued_at))
            self._await_results(worker, len(enqueued_at))
            time.sleep(SETTLE_SECONDS)
        starts = read_starts(self.testbed.records)
        verify(starts, len(enqueued_at))
        return {"latency_ms": [(start.at - enqueued_at[start.number]) * 1000 for start in starts if start.number]}

    def _enqueue(self, client: Program, tasks: int) -> Figures:
        """Enqueue without a worker. A first call, which is not timed, opens the connection."""
        figures: Figures = {}
        bulk_size = self.system.bulk_size if self.workload.kind == "bulk" else None
        client.call("fill", 1, bulk_size)
        with self._counting(figures, tasks), self._watching(figures, tasks, client=client):
            began, ended = client.call("fill", tasks, bulk_size)
        return {"rate": [tasks / (ended - began)], **figures}

    def _await_starts(self, worker: Program, tasks: int) -> None:
        seconds = 60 * max(1.0, self.scale)
        worker.wait_until(lambda: count_starts(self.testbed.records) >= tasks, f"{tasks} tasks to start", seconds)

    def _await_results(self, worker: Program, tasks: int) -> float | None:
        """Return the time at which all results were stored, or None if the system stores none."""
        if self.system.succeeded is None:
            return None
        with closing(self.testbed.open_results(self.system)) as database:
            count = f"SELECT COUNT(*) FROM {self.system.succeeded.format(orbit=database.name)}"
            worker.wait_until(lambda: database.number(count) >= tasks, f"{tasks} tasks to succeed", 60 + tasks / 20)
            return time.monotonic()

    @contextmanager
    def _counting(self, figures: Figures, tasks: int) -> Iterator[None]:
        """Add MariaDB's work during the block to the figures, per task."""
        if self.system.server != "mariadb":
            yield
            return
        port = self.testbed.servers["mariadb"].port
        before = dict(servers.query(port, "SHOW GLOBAL STATUS"))
        yield
        after = dict(servers.query(port, "SHOW GLOBAL STATUS"))
        for name, counter in COUNTERS.items():
            figures[name] = [(int(after[counter]) - int(before[counter])) / tasks]

    @contextmanager
    def _watching(self, figures: Figures, tasks: int, **programs: Program) -> Iterator[None]:
        """Add the CPU time of each process during the block to the figures, per task."""
        python_pids = {role: program.process.pid for role, program in programs.items()} | self._node()
        pids = {**python_pids, "database": self.testbed.servers[self.system.server].pid}
        with self._profiling(python_pids):
            before = {role: cpu_seconds(pid) for role, pid in pids.items()}
            yield
            for role, pid in pids.items():
                figures[f"{role}_cpu_ms"] = [(cpu_seconds(pid) - before[role]) * 1000 / tasks]

    @contextmanager
    def _profiling(self, pids: dict[str, int]) -> Iterator[None]:
        """With `--profile`, write each process's stacks to a file in the collapsed format of flame graph tools."""
        with ExitStack() as profilers:
            for role, pid in pids.items() if self.profile else ():
                py_spy = python_of("profiler", self.testbed.directory).with_name("py-spy")
                stacks = self.testbed.output / f"{self.system.name}-{self.workload.name}-{role}.stacks"
                options = ["--format=raw", "--nonblocking", "--subprocesses", "--threads", "--rate=200"]
                selection = "--gil" if self.profile == "gil" else "--idle"
                command = [str(py_spy), "record", f"--pid={pid}", f"--output={stacks}", *options, selection]
                profilers.enter_context(running(command, stacks.with_name("py-spy.log"), stop_signal=signal.SIGINT))
            yield

    def _node(self) -> dict[str, int]:
        return {} if self.testbed.node is None else {"node": self.testbed.node.process.pid}
