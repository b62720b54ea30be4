"""A Django project with one queue on one engine: its database, its producers and its worker."""

import re
import signal
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from redis import Redis

from bench.compare.databases import Database
from bench.compare.processes import Program, running
from bench.compare.programs.work import ACCOUNTS
from bench.compare.records import count_starts, read_due_times
from bench.compare.systems import CELERY_APP, ORBIT_COUNTER_TABLES, PROGRAMS, Setup
from bench.compare.warming import start_children

PRODUCERS = 2
SLOTS = 10
START_SECONDS_MAX = 300  # Orbit's node migrates when it first starts.


@dataclass
class Deployment:
    setup: Setup
    database: Database
    python: Path
    environ: Mapping[str, str]
    log: Path

    def __post_init__(self) -> None:
        self.starts, self.due_times = Path(self.environ["COMPARE_RECORDS"]), Path(self.environ["COMPARE_DUE_TIMES"])
        self._producers: list[Program] = []
        self._producer_stack = ExitStack()
        self._producer_environ = self._worker_environ = self.environ

    def use_ports(self, producer_port: int, worker_port: int) -> None:
        """Set the ports on which the producers and later workers reach the database."""
        self.stop_producers()
        self._producer_environ = {**self.environ, "COMPARE_PORT": str(producer_port)}
        self._worker_environ = {**self.environ, "COMPARE_PORT": str(worker_port)}

    @property
    def producers(self) -> list[Program]:
        """The producers outlive a measurement, unless it fails."""
        command = [str(self.python), "-m", f"{PROGRAMS}.client", f"{PROGRAMS}.producer"]
        while len(self._producers) < PRODUCERS:
            producer = running(command, self.log, self._producer_environ, piped=True)
            self._producers.append(self._producer_stack.enter_context(producer))
        return self._producers

    def stop_producers(self) -> None:
        self._producers = []
        self._producer_stack.close()

    def migrate(self) -> None:
        self.database.create()
        self.producers[0].call("migrate")
        if self.setup.is_orbit:  # A node that has migrated uses more memory, so it must not be measured.
            self._empty_tables()
            with self.worker("work"):
                pass

    def reset(self) -> None:
        """Remove all tasks, and set all balances to zero."""
        self._empty_tables()
        if self.setup.uses_redis:
            with self._result_backend() as redis:
                redis.flushall()
        if self.setup.is_orbit:
            for table in ORBIT_COUNTER_TABLES:
                self.database.query(f"UPDATE {self.database.orbit_schema}.{table} SET unfinished = 0, running = 0")

    @contextmanager
    def worker(self, task: str) -> Iterator[Program]:
        """Run a worker that has finished a few tasks, so that its imports are done and its connections open."""
        command = [str(self.python), *self.setup.worker.format(slots=SLOTS).split()]
        stop_signal = signal.SIGTERM if self.setup.is_orbit else signal.SIGKILL
        with running(command, self.log, self._worker_environ, stop_signal=stop_signal, stop_seconds=60) as worker:
            try:
                if self.setup.app == CELERY_APP:
                    start_children(worker, self.producers[0], SLOTS)
                for producer in self.producers:
                    producer.call("enqueue_singly", task, SLOTS)
                self.await_results(worker, START_SECONDS_MAX)
                yield worker
            except BaseException:
                self.stop_producers()  # They may have died, or may still be enqueueing.
                raise

    def enqueued(self) -> int:
        return len(read_due_times(self.due_times))

    def await_results(self, worker: Program, seconds: float) -> None:
        """The database is only asked when all tasks have started, because its CPU time is measured."""
        tasks = self.enqueued()
        worker.wait_until(lambda: count_starts(self.starts) >= tasks, f"{tasks} tasks to start", seconds)
        worker.wait_until(lambda: self.stored_results() == tasks, f"{tasks} tasks to succeed", seconds)

    def stored_results(self) -> int:
        if self.setup.succeeded is None:
            with self._result_backend() as redis:
                return int(redis.dbsize())
        succeeded = self.setup.succeeded.format(orbit=self.database.orbit_schema)
        return self.database.number(f"SELECT COUNT(*) FROM {succeeded}")

    def ready_workers(self) -> int:
        """This is known for Orbit and dj_queue."""
        sessions = f"{self.database.orbit_schema}.orbit_worker_session WHERE connection_id IS NOT NULL"
        workers = sessions if self.setup.is_orbit else "dj_queue_processes WHERE kind = 'Worker'"
        return self.database.number(f"SELECT COUNT(*) FROM {workers}")

    def balances(self) -> dict[int, int]:
        return dict(self.database.query("SELECT id, balance FROM project_account"))

    def _result_backend(self) -> Redis:
        return Redis.from_url(self.environ["COMPARE_RESULT_BACKEND"])

    def _empty_tables(self) -> None:
        self.starts.write_bytes(b"")
        self.due_times.write_bytes(b"")
        tables = [table for table in self.database.tables() if re.fullmatch(self.setup.tables, table.partition(".")[2])]
        self.database.truncate([*tables, "project_account"])
        rows = ", ".join(f"({account}, 0)" for account in range(1, ACCOUNTS + 1))
        self.database.query(f"INSERT INTO project_account (id, balance) VALUES {rows}")
