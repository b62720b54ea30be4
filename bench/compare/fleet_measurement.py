"""Measures how fast several instances work through a backlog or a stream of tasks, with a distant database."""

import json
import signal
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from bench.compare import records, servers
from bench.compare.databases import PostgreSQL
from bench.compare.delay_proxy import DELAYS_OFF, DELAYS_ON
from bench.compare.deployment import START_SECONDS_MAX
from bench.compare.measurement import Figures, Measurement
from bench.compare.processes import Program, cpu_seconds, machine_idle_seconds, running
from bench.compare.records import MeasurementFailed
from bench.compare.systems import CELERY_APP, PROGRAMS
from bench.compare.warming import start_children
from bench.compare.workloads import COMMIT_MS, ROUND_TRIP_MS
from tests.support.ports import free_port
from tools.node import bootstrap_command
from tools.steps import run_program

RAMP_SECONDS, WINDOW_SECONDS = 2.5, 12.0
RAMP_TASKS = 2.5  # The ramp lasts at least this many tasks, so that the slots no longer finish together.
# The backlog must outlast the window, even after the workers have prefetched from it.
SPARE_SECONDS, SPARE_TASKS = 3.0, 3
RELAY_RATE_MAX = 300  # entries per second; it only sizes the outbox's backlog
SERVER_COMMAND = ("-m", "django", "orbit_server")


class FleetMeasurement(Measurement):
    def take(self) -> Figures:
        """The figures' names end with the number of instances. Raises MeasurementFailed."""
        figures: Figures = {}
        with self._fleet() as fleet:
            fleet.open()
            for copies in self.workload.fleet.copies:
                fleet.grow_to(copies)
                with fleet.loaded(), self._profiling({"worker": fleet.workers[0].process.pid}):
                    figures |= {f"{name}_{copies}": [value] for name, value in fleet.measure().items()}
            fleet.stop_workers()
        records.verify_no_repeats(records.read_starts(fleet.project.starts))
        return figures

    def _fleet(self) -> RunningFleet:
        if self.workload.fleet.load:
            return FleetWithArrivals(self)
        return SeparateServers(self) if self.workload.fleet.is_separate else RunningFleet(self)


class RunningFleet(ExitStack):
    """Instances of a project's worker command. To save time, the database is slow only while they are measured."""

    producer_module = "producer"

    def __init__(self, measurement: Measurement) -> None:
        super().__init__()
        testbed, system, workload = measurement.testbed, measurement.system, measurement.workload
        self.project = testbed.deployment(system, workload)
        self.workers: list[Program] = []
        self._shape, self._database = workload.fleet, self.project.database
        self._server = testbed.servers[workload.engine]
        self._log = testbed.output / f"{system.name}-{workload.name}.log"
        self._window_seconds = WINDOW_SECONDS * measurement.scale
        self._task_ms = self._shape.task_ms * self._shape.slowdown
        self._ramp_seconds = max(RAMP_SECONDS, RAMP_TASKS * self._task_ms / 1000)
        self._programs: list[Program] = []
        self._proxy: Program | None = None
        self._enqueued = 0
        self._environ = {
            **self.project.environ,
            "COMPARE_FUNCTIONS": str(self._shape.functions),
            "COMPARE_KEYS": str(self._shape.keys),
            "COMPARE_OPTIONS": json.dumps(self._shape.options),
            "COMPARE_RETRIES": str(system.retries),
            "COMPARE_SLOTS": str(self._shape.slots),
            "COMPARE_SLOWDOWN": str(self._shape.slowdown),
            "COMPARE_TASK_MS": str(self._task_ms),
        }

    def open(self) -> None:
        """The producer bypasses the proxy. With another port it cannot wake the relay, as in another container."""
        self.project.reset()
        self._producer = self._start(["-m", f"{PROGRAMS}.client", f"{PROGRAMS}.{self.producer_module}"], piped=True)
        if self._server is not servers.SQLITE:
            commit_ms = 0 if isinstance(self._database, PostgreSQL) else COMMIT_MS
            delays = (ROUND_TRIP_MS * self._shape.slowdown, commit_ms * self._shape.slowdown)
            port, self._proxy = self.enter_context(servers.delay_proxy(self._server.port, self._log, *delays))
            self._environ["COMPARE_PORT"] = str(port)
            self._set_delays(enabled=False)

    def grow_to(self, copies: int) -> None:
        self.workers += self._start_workers(copies - len(self.workers))
        self._wait_until(lambda: self.project.ready_workers() >= copies, f"{copies} instances")
        if self.project.setup.app == CELERY_APP:
            start_children(self.workers[0], self._producer, self._slots)

    @contextmanager
    def loaded(self) -> Iterator[None]:
        """Provide a backlog and a slow database. Raises MeasurementFailed unless the backlog outlasts the block."""
        spare_seconds = max(SPARE_SECONDS, SPARE_TASKS * self._task_ms / 1000)
        seconds = self._ramp_seconds + self._window_seconds + spare_seconds
        self._fill(self._capacity * (seconds + spare_seconds))
        self._set_delays(enabled=True)
        try:
            if self._shape.is_relayed:
                self._enqueue(round(RELAY_RATE_MAX * seconds))
            yield
            if self._waiting() <= 0 or (self._shape.is_relayed and not self._is_relaying()):
                raise MeasurementFailed("the backlog ran out during the measurement")
        finally:
            self._set_delays(enabled=False)

    def measure(self) -> dict[str, float]:
        time.sleep(self._ramp_seconds)
        before = self._totals()
        lock_seconds = self._database.lock_waits_during(self._window_seconds)
        used = {name: total - before[name] for name, total in self._totals().items()}
        self._require_running()
        tasks = used["accepted" if self._shape.is_relayed else "results"]
        if tasks == 0:
            raise MeasurementFailed(f"no task was counted in {used['seconds']:.0f} s: {self._log}")
        figures = {
            "rate": tasks / used["seconds"],
            "slot_idle_ms": self._slots * used["seconds"] * 1000 / tasks - self._task_ms,
            "total_cpu_ms": (used["programs"] + used["database"]) * 1000 / tasks,
            "database_cpu_ms": used["database"] * 1000 / tasks,
            "machine_percent": 100 - 100 * used["idle"] / used["seconds"],
        }
        if lock_seconds is not None:
            figures["lock_wait_ms"] = lock_seconds * 1000 / tasks
        if self._shape.is_separate:
            figures["accept_rate"] = used["accepted"] / used["seconds"]
        return figures

    def stop_workers(self) -> None:
        """Orbit's workers drain together. Leaving the `with` block would stop them one by one."""
        if self.project.setup.is_orbit:
            for worker in self.workers:
                worker.process.terminate()
            self._producer.wait_until(
                lambda: all(worker.process.poll() is not None for worker in self.workers), "the instances to stop"
            )

    @property
    def _slots(self) -> int:
        return len(self.workers) * self._shape.slots

    @property
    def _capacity(self) -> float:
        """The tasks per second that the slots allow."""
        return self._slots * 1000 / self._task_ms

    def _start_workers(self, count: int) -> list[Program]:
        return [self._start(self.project.setup.worker.format(slots=self._shape.slots).split()) for _ in range(count)]

    def _start(self, arguments: Sequence[str], *, piped: bool = False) -> Program:
        stop_signal = signal.SIGTERM if self.project.setup.is_orbit else signal.SIGKILL
        command = [str(self.project.python), *arguments]
        program = self.enter_context(running(command, self._log, self._environ, piped=piped, stop_signal=stop_signal))
        self._programs.append(program)
        return program

    def _fill(self, backlog: float) -> None:
        """Orbit is paused meanwhile, or its workers would take the tasks as the relay delivers them."""
        self._set_paused(paused=True)
        try:
            self._enqueue(max(1, round(backlog - self._waiting())))
            self._wait_until(lambda: not self._is_relaying(), "the relay")
            if isinstance(self._database, PostgreSQL):  # Otherwise a plan depends on when autovacuum last ran.
                self._database.update_statistics()
        finally:
            self._set_paused(paused=False)
        waiting = self._waiting()
        self._wait_until(lambda: self._waiting() <= waiting - self._slots, "the first tasks")

    def _set_paused(self, *, paused: bool) -> None:
        if self.project.setup.is_orbit:
            self._database.query(f"UPDATE {self._database.orbit_schema}.orbit_queue SET paused = {paused}")

    def _enqueue(self, count: int) -> None:
        self._producer.call("enqueue_fleet", count)
        self._enqueued += count

    def _waiting(self) -> int:
        return self._enqueued - records.count_starts(self.project.starts)

    def _is_relaying(self) -> bool:
        pending = "SELECT 1 FROM orbit_outbox_outboxentry WHERE state = 'PENDING' LIMIT 1"
        return self.project.setup.is_orbit and bool(self._database.query(pending))

    def _set_delays(self, *, enabled: bool) -> None:
        if self._proxy is not None:
            self._proxy.process.send_signal(DELAYS_ON if enabled else DELAYS_OFF)
        if isinstance(self._database, PostgreSQL):
            self._database.delay_flushes(COMMIT_MS * self._shape.slowdown if enabled else 0)

    def _totals(self) -> dict[str, float]:
        database = self._database
        sampling = cpu_seconds(database.own_pid) if isinstance(database, PostgreSQL) else 0
        totals = {"seconds": time.monotonic(), "results": self.project.stored_results()}
        if self.project.setup.is_orbit:
            totals["accepted"] = database.number(f"SELECT COUNT(*) FROM {database.orbit_schema}.orbit_task")
        return totals | {
            "idle": machine_idle_seconds(),
            "programs": sum(cpu_seconds(program.process.pid) for program in self._programs),
            "database": cpu_seconds(self._server.pid) - sampling,
        }

    def _wait_until(self, condition: Callable[[], bool], what: str) -> None:
        def holds() -> bool:
            self._require_running()
            return condition()

        self._producer.wait_until(holds, what, START_SECONDS_MAX)

    def _require_running(self) -> None:
        if any(program.process.poll() is not None for program in self._programs):
            raise MeasurementFailed(f"a process of the fleet exited: {self._log}")


class FleetWithArrivals(RunningFleet):
    """Single tasks arrive evenly during the measurement, so it includes the cost of accepting them."""

    @contextmanager
    def loaded(self) -> Iterator[None]:
        """Warm up the instances with one task per slot, and then slow the database down."""
        self._enqueue(self._slots)
        self._wait_until(lambda: self.project.stored_results() == self.project.enqueued(), "the first tasks")
        self._set_delays(enabled=True)
        try:
            yield
        finally:
            self._set_delays(enabled=False)

    def measure(self) -> dict[str, float]:
        rate = self._capacity * self._shape.load
        first = self.project.enqueued() + round(rate * self._ramp_seconds)
        self._producer.send("stream_fleet", rate, self._ramp_seconds + self._window_seconds)
        figures = super().measure() | {"arrival_rate": rate}
        self._producer.receive("stream_fleet")
        if self._shape.load < 1:  # Otherwise the wait only grows with the length of the measurement.
            figures["wait_p50_ms"] = statistics.median(self._waits_ms(first))
        return figures

    def _waits_ms(self, first: int) -> list[float]:
        due = records.read_due_times(self.project.due_times)
        self._wait_until(lambda: records.count_starts(self.project.starts) >= len(due), "the last tasks")
        return records.waits_ms(records.read_starts(self.project.starts), due, first)


class SeparateServers(RunningFleet):
    """Each instance is a server with a `Worker`. The servers' HTTP clients submit as many tasks as the slots allow."""

    producer_module = "with_orbit_servers"

    def open(self) -> None:
        credentials = Path(self.enter_context(tempfile.TemporaryDirectory()), "credentials.json")
        bootstrap = (*bootstrap_command("separate", credentials), "--queue=default")
        run_program([self.project.python, *SERVER_COMMAND, *bootstrap], environ=self._environ, log=self._log)
        self._environ["ORBIT_CREDENTIALS_FILE"] = str(credentials)
        super().open()

    def measure(self) -> dict[str, float]:
        self._producer.send("submit_singly", self._capacity, self._ramp_seconds + self._window_seconds)
        figures = super().measure()
        self._producer.receive("submit_singly")
        return figures

    def _start_workers(self, count: int) -> list[Program]:
        ports = [free_port() for _ in range(count)]
        for port in ports:
            self._start([*SERVER_COMMAND, "orbit_serve", "--bind", f"127.0.0.1:{port}"])
        self._wait_until(lambda: all(map(servers.is_listening, ports)), "the servers")
        urls = [f"http://127.0.0.1:{port}" for port in ports]
        for url in urls:
            self._producer.call("connect", url)
        return [self._start(["-m", f"{PROGRAMS}.{self.producer_module}", url]) for url in urls]
