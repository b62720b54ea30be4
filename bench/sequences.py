"""Measures what sequences cost a claim, a task's start and a worker's rate, on a private PostgreSQL server.

`python -m bench.sequences`

The two sides of each ratio alternate, so that other load affects both alike.
"""

import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from uuid import uuid4

import django
from django.core.management import call_command
from django.db import connections

from bench.compare import servers
from bench.compare.databases import PostgreSQL
from bench.postgresql_claims import claim_ms
from orbit_sdk import BatchItem, OrbitClient, RetryPolicy, SubmitTask
from tasks_app.databases.backend import backend_of
from tasks_app.states import TaskState
from tests.support.waiting import eventually
from tools.environment import clean_environ
from tools.node import Node
from tools.steps import ROOT

SEQUENCES, LENGTH = 1_000, 10
HALTS, WAITING = 100, 100_000
SAMPLES = 100
BATCH, SLOTS = 32, 10
TURN_SECONDS, IDLE_SECONDS = 1.0, 0.03


def main() -> None:
    with servers.postgres() as server, tempfile.TemporaryDirectory(prefix="orbit-sequences-") as folder:
        with closing(PostgreSQL(server.port, "plain")) as database:
            database.create()
        settings = {
            "ORBIT_DATABASE_URL": f"postgresql://orbit@127.0.0.1:{server.port}/plain",
            "ORBIT_SECRET_KEY": "a-long-key-that-only-benchmarks-ever-use",
            "ORBIT_LOG_LEVEL": "WARNING",
        }
        os.environ.update(settings, DJANGO_SETTINGS_MODULE="orbit_project.settings")
        django.setup()
        call_command("migrate", verbosity=0)
        compare_claims()
        with Node(settings, log_name="bench-sequences.txt") as node:
            compare_waits(Side(node, Path(folder, "waits")))
            compare_rates(Side(node, Path(folder, "ordered")), Side(node, Path(folder, "plain")))


def report(name: str, unit: str, measured: float, baseline: float) -> None:
    print(f"{name}: {measured:,.1f} against {baseline:,.1f} {unit} ({measured / baseline:.2f} ×)", flush=True)


def compare_claims() -> None:
    """Claims from the same queue in two copies of a database, one of which has the halted sequences."""
    from tests.tasks_app import factories as f

    tenant = f.make_tenant()
    f.in_state(tenant, TaskState.SUCCEEDED)  # Both copies need the handler, which this process caches.
    plain, halted = connections["default"], connections["default"].copy()
    with backend_of(plain).long_statements():
        f.execute("CREATE DATABASE halted TEMPLATE plain")
    halted.settings_dict["NAME"] = "halted"
    requests = {}
    for database in (halted, plain):
        connections["default"] = database
        for number in range(HALTS if database is halted else 0):
            f.in_state(tenant, TaskState.FAILED, sequence_key=str(number))
            f.submit(tenant, sequence_key=str(number))
        ready = f.submit(tenant)
        with backend_of(database).long_statements():
            f.backlog(ready, 1_000)
            _copy_waiting_tasks(WAITING // HALTS - 1)
            f.execute("ANALYZE orbit_task")
        requests[database] = f.order(tenant, limit=8)
    samples = [[claim_ms(*side) for side in requests.items()] for _ in range(2 * SAMPLES)]
    medians = map(statistics.median, zip(*samples, strict=True))
    report(f"claim of 8 with {WAITING:,} tasks behind halted heads", "ms", *medians)


def _copy_waiting_tasks(copies: int) -> None:
    """Copies each waiting task and its place. Submitting as many would take minutes."""
    from tasks_app.models import Task

    columns = ", ".join(str(one.column) for one in Task._meta.fields if not (one.generated or one.primary_key))
    waiting = f"generate_series(1, {copies}) n WHERE state = 'SCHEDULED'"
    with connections["default"].cursor() as cursor:
        cursor.execute(
            "INSERT INTO orbit_sequence_place (task_id, sequence_id, position, due_at)"
            " SELECT md5(task_id || n), sequence_id, position + n, due_at"
            f" FROM orbit_sequence_place JOIN orbit_task USING (task_id), {waiting}"
        )
        cursor.execute(
            f"INSERT INTO orbit_task (task_id, {columns})"
            f" SELECT md5(task_id || n), {columns} FROM orbit_task, {waiting}"
        )


class Side:
    """A tenant with one queue. Its worker appends each task's payload and start time to `record`."""

    def __init__(self, node: Node, record: Path) -> None:
        from tests.tasks_app import factories as f

        self.url, self.record, self.tenant = node.url, record, f.make_tenant()
        self.client = OrbitClient(node.url, self.tenant.token)
        record.touch()

    def task(self, key: str | None) -> SubmitTask:
        payload = {"sent": time.monotonic_ns()}
        return SubmitTask(self.tenant.queue_id, "bench.noop", payload, retry=RetryPolicy.safe(), sequence_key=key)

    def submit(self, keys: Sequence[str | None]) -> float:
        """Submits one batch, and returns the seconds that it took."""
        began = time.monotonic()
        result = self.client.submit_tasks([BatchItem(uuid4().hex, self.task(key)) for key in keys])
        assert all(item.receipt for item in result.items), result
        return time.monotonic() - began

    def starts(self) -> list[int]:
        return [int(line.split()[1]) for line in self.record.read_text().split("\n")[:-1]]

    @contextmanager
    def worker(self) -> Iterator[subprocess.Popen[bytes]]:
        command = [sys.executable, "-m", "bench.worker", self.tenant.queue_id, str(SLOTS), str(self.record), "0"]
        environ = clean_environ(ORBIT_URL=self.url, ORBIT_TOKEN=self.tenant.token, PYTHONPATH=str(ROOT / "sdk"))
        with subprocess.Popen(command, cwd=ROOT, env=environ) as process:
            try:
                yield process
            finally:
                process.send_signal(signal.SIGCONT)
                process.terminate()


def compare_waits(side: Side) -> None:
    """A lone task waits from just before its submission. A successor waits from the start of an empty task."""

    def starts_when_idle(count: int) -> list[int]:
        eventually(lambda: len(side.starts()) == count, timeout=60)
        time.sleep(IDLE_SECONDS)
        return side.starts()

    successors, lone = [], []
    with side.worker():
        for number in range(SAMPLES):
            side.submit([f"customer:{number}"] * 2)
            first, second = starts_when_idle(3 * number + 2)[-2:]
            successors.append((second - first) / 1e6)
            sent = time.monotonic_ns()
            side.client.submit_task(uuid4().hex, side.task(None))
            lone.append((starts_when_idle(3 * number + 3)[-1] - sent) / 1e6)
    report("wait of a successor", "ms", statistics.median(successors), statistics.median(lone))


def compare_rates(ordered: Side, plain: Side) -> None:
    """Queues all tasks, then runs them. The worker that is behind gets the next turn, while the other is suspended."""
    keys = [f"customer:{number}" for number in range(SEQUENCES)] * LENGTH
    batches = [keys[first : first + BATCH] for first in range(0, len(keys), BATCH)]
    times = [(ordered.submit(batch), plain.submit([None] * len(batch))) for batch in batches]
    name = f"{SEQUENCES:,} sequences of {LENGTH} tasks"
    report(f"accepting {name}", "tasks/s", *(len(keys) / sum(column) for column in zip(*times, strict=True)))
    with ExitStack() as stack:
        workers, spent_ns = {}, {}
        for side in (ordered, plain):
            workers[side] = stack.enter_context(side.worker())
            first, *_later = eventually(side.starts, timeout=60)
            workers[side].send_signal(signal.SIGSTOP)
            spent_ns[side] = time.monotonic_ns() - first
        while workers:
            side = min(workers, key=lambda one: len(one.starts()))
            began = time.monotonic_ns()
            workers[side].send_signal(signal.SIGCONT)
            time.sleep(TURN_SECONDS)
            workers[side].send_signal(signal.SIGSTOP)
            ended = time.monotonic_ns()
            assert workers[side].poll() is None, "a worker has exited"
            if len(starts := side.starts()) >= len(keys):
                ended = max(starts)
                workers.pop(side).send_signal(signal.SIGCONT)
            spent_ns[side] += ended - began
    report(f"running {name}", "tasks/s", *(len(keys) * 1e9 / spent for spent in spent_ns.values()))


if __name__ == "__main__":
    main()
