"""The large project on one broker: its database, its producer and its `celery worker`."""

import os
import subprocess
import time
import tomllib
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from bench.compare import records, servers
from bench.compare.databases import PostgreSQL
from bench.compare.deployment import START_SECONDS_MAX
from bench.compare.processes import Program, cpu_seconds, find_child, own_cpu_seconds, running
from bench.compare.systems import ORBIT_SUCCEEDED, PROGRAMS, System
from bench.compare.testbed import Testbed, python_of
from bench.compare.workloads import Workload
from tools.environment import clean_environ

PROJECT = f"{PROGRAMS}.large_project"
STOP_SECONDS = 10
QUIET_SECONDS = 0.5
QUIET_CPU_SECONDS_MAX = 0.035


@dataclass
class CeleryDeployment:
    testbed: Testbed
    system: System
    database: PostgreSQL
    producer: Program
    command: list[str]
    environ: Mapping[str, str]
    enqueued: int = 0

    @contextmanager
    def worker(self, *flags: str) -> Iterator[Program]:
        """Run a worker that is ready, and has had no task."""
        ready = Path(self.environ["COMPARE_READY"])
        ready.unlink(missing_ok=True)
        with running([*self.command, *flags], self.producer.log, self.environ) as worker:
            worker.wait_until(ready.exists, "the worker to be ready", START_SECONDS_MAX)
            _await_quiet(worker)
            yield worker
            worker.process.terminate()  # A signal to the whole group would kill Celery's children first.
            with suppress(subprocess.TimeoutExpired):  # `running` then kills the group.
                worker.process.wait(STOP_SECONDS)

    def run(self, worker: Program, task: str, count: int, interval_seconds: float = 0) -> None:
        """Enqueue tasks, and wait for them and for the work that follows, such as replacing a child."""
        self.producer.call("enqueue", task, self.enqueued, count, interval_seconds)
        self.enqueued += count
        starts = self.testbed.records
        worker.wait_until(lambda: records.count_starts(starts) >= self.enqueued, f"{count} tasks", 120 + count)
        _await_quiet(worker)
        if self.system.is_orbit:
            succeeded = f"SELECT COUNT(*) FROM {ORBIT_SUCCEEDED.format(orbit=self.database.orbit_schema)}"
            worker.wait_until(lambda: self.database.number(succeeded) == self.enqueued, f"{count} results")

    def cpu_seconds(self, worker: Program) -> dict[str, float]:
        """`children` includes the template process and every child that has exited."""
        pid = worker.process.pid
        seconds = {
            "producer": cpu_seconds(self.producer.process.pid),
            "worker": own_cpu_seconds(pid),
            "database": cpu_seconds(self.testbed.servers["postgres"].pid),
        }
        if self.system.is_orbit:
            seconds["node"] = cpu_seconds(find_child(pid, "orbit_embedded"))
        else:
            seconds["redis"] = cpu_seconds(self.testbed.servers["redis"].pid)
        seconds["children"] = cpu_seconds(pid) - seconds["worker"] - seconds.get("node", 0)
        return {"total": sum(seconds.values()), **seconds}


@contextmanager
def deployed(testbed: Testbed, system: System, workload: Workload) -> Iterator[CeleryDeployment]:
    """Yield the project with a new database. Raises MeasurementFailed unless each of its tasks ran once."""
    python = python_of(workload.environment, testbed.directory)
    command = [str(python), "-m", "celery", "-A", PROJECT, "worker", "-c", str(workload.slots)]
    client = [str(python), "-m", f"{PROGRAMS}.client", f"{PROJECT}.producer"]
    testbed.records.write_bytes(b"")
    with closing(PostgreSQL(testbed.servers["postgres"].port, "large_project")) as database:
        database.create()
        database.query(f"ALTER DATABASE {database.name} OWNER TO {servers.PASSWORD_USER}")
        if not system.is_orbit:
            servers.empty_redis(testbed.servers["redis"].port)
        environ = _environ(testbed, system, workload, database)
        with running(client, testbed.output / f"{system.name}-{workload.name}.log", environ, piped=True) as producer:
            producer.call("migrate")
            deployment = CeleryDeployment(testbed, system, database, producer, command, environ)
            yield deployment
    records.verify(records.read_starts(testbed.records), deployment.enqueued)


def _environ(testbed: Testbed, system: System, workload: Workload, database: PostgreSQL) -> dict[str, str]:
    environ = clean_environ(
        PYTHONPATH=os.pathsep.join([str(testbed.checkout / "sdk"), str(testbed.checkout), str(_plugins(testbed))]),
        PYTHONDONTWRITEBYTECODE="",
        DJANGO_SETTINGS_MODULE=f"{PROJECT}.settings",
        COMPARE_BROKER="orbit://" if system.is_orbit else f"redis://127.0.0.1:{testbed.servers['redis'].port}/0",
        COMPARE_DATABASE=database.name,
        COMPARE_PASSWORD=servers.PASSWORD,
        COMPARE_PORT=str(database.port),
        COMPARE_READY=str(testbed.output / "ready"),
        COMPARE_RECORDS=str(testbed.records),
        COMPARE_TASK_MS=str(workload.task_ms),
        COMPARE_USER=servers.PASSWORD_USER,
    )
    # Celery would prefer a developer's own broker in the environment to the settings.
    return {name: value for name, value in environ.items() if not name.startswith("CELERY_")}


def _plugins(testbed: Testbed) -> Path:
    """Return a folder that declares the SDK's plugin for the `celery` program, as installing the checkout would."""
    project = tomllib.loads((testbed.checkout / "sdk" / "pyproject.toml").read_text())["project"]
    commands = project.get("entry-points", {}).get("celery.commands", {})
    metadata = testbed.directory / "plugins" / "orbit_plugins-0.dist-info"
    metadata.mkdir(parents=True, exist_ok=True)
    lines = ["[celery.commands]", *(f"{name} = {target}" for name, target in commands.items())]
    (metadata / "entry_points.txt").write_text("\n".join(lines))
    return metadata.parent


def _await_quiet(worker: Program) -> None:
    def is_quiet() -> bool:
        before = cpu_seconds(worker.process.pid)
        time.sleep(QUIET_SECONDS)
        return abs(cpu_seconds(worker.process.pid) - before) < QUIET_CPU_SECONDS_MAX

    worker.wait_until(is_quiet, "the worker to become idle", START_SECONDS_MAX)
