"""Restarts the copies of a Django project under load, and checks that every task and step ran exactly once.

Each restart starts a new `manage.py orbit`, and stops the oldest one while it runs tasks. `ORBIT_TEST_ENGINE` chooses
the engine of Orbit's database.
"""

import argparse
import itertools
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter, deque
from contextlib import ExitStack, closing
from pathlib import Path
from typing import NamedTuple

from tests.support.databases import connect, private_database
from tests.support.server import ROOT, free_port
from tests.support.waiting import eventually
from tests.system.faults.acts import send_signal
from tests.system.faults.restarted import journal

SECONDS = 180.0
SERVICE = ("-m", "django", "orbit", "--concurrency", "8", "--drain-timeout", "20")
SLOW_KINDS = {"plain", "coroutine", "process"}


class Stop(NamedTuple):
    signals: int
    reaches_children: bool


# A wrapper such as `uv run` duplicates the signal. Heroku and systemd send it to every process.
STOPS = (Stop(2, reaches_children=False), Stop(2, reaches_children=True), Stop(1, reaches_children=True))


class Deployment(ExitStack):
    """The project's processes, by name. Those that remain are killed on exit."""

    def __init__(self, folder: Path, database_url: str, *, processes: int = 1) -> None:
        super().__init__()
        self.running_at_stops: Counter[str] = Counter()  # by kind
        self._folder, self._database_url = folder, database_url
        self._workers_per_copy = processes
        self._service = SERVICE if processes == 1 else (*SERVICE, "--processes", str(processes))
        self._node = {"DATABASE_URL": database_url, "BIND": f"127.0.0.1:{free_port()}"}
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._names = (f"copy-{number}" for number in itertools.count())

    def run(self, *, restarts: int, copies: int) -> list[str]:
        """Returns what went wrong with tasks. Raises AssertionError if a process fails, hangs or abandons work."""
        (self._folder / journal.FILE).touch()
        self._start("migrate", "-m", "django", "migrate")
        self._await_exit("migrate")
        # The copy that sends the outbox fills its own slots first, so the load must exceed those of all copies but one.
        self._start("web", "-m", "tests.system.faults.restarted.web", str(copies * self._workers_per_copy))
        serving = deque([self._start_copy()])
        self._await_running(serving[0], {"workflow"})
        serving.extend(self._start_copy() for _ in range(copies - 1))

        for stop in itertools.islice(itertools.cycle(STOPS), restarts):
            serving.append(self._start_copy())
            oldest = serving.popleft()
            self.running_at_stops += self._await_running(oldest, SLOW_KINDS)
            self._stop(oldest, stop)

        (self._folder / journal.STOP_FILE).touch()
        self._await_exit("web")
        self._await_outcomes()
        for name in serving:
            self._stop(name, STOPS[0])
        return self._findings()

    def work(self, event: str) -> Counter[journal.Work]:
        return Counter(entry.work for entry in journal.read(self._folder) if entry.event == event)

    def _findings(self) -> list[str]:
        began, ended = self.work("began"), self.work("ended")
        findings = [
            f"{work} began {began[work]} times and ended {ended[work]} times"
            for task in self.work("enqueued")
            for work in journal.work_of(task.kind, task.number)
            if (began[work], ended[work]) != (1, 1)
        ]
        for table in ("task", "attempt"):
            query = f"SELECT task_id, state, error FROM orbit_{table} WHERE state NOT IN ('SUCCEEDED', 'WAITING')"
            findings += [f"{table} {row}" for row in self._rows(query)]
        return findings

    def _start(self, name: str, *arguments: str) -> None:
        environ = {key: value for key, value in os.environ.items() if not key.startswith("ORBIT_")} | {
            "DJANGO_SETTINGS_MODULE": "tests.system.faults.restarted.settings",
            "NODE": json.dumps(self._node),
            "PROCESS_NAME": name,
            "PYTHONPATH": str(ROOT),
            "PYTHONUNBUFFERED": "1",
        }
        with (self._folder / f"{name}.log").open("wb") as log:
            process = subprocess.Popen(
                [sys.executable, *arguments], cwd=self._folder, env=environ, stdout=log, stderr=log
            )
        self._processes[name] = self.enter_context(process)
        self.callback(send_signal, process, signal.SIGKILL, to_children=True)

    def _start_copy(self) -> str:
        name = next(self._names)
        self._start(name, *self._service)
        self._await_running(name, set())
        return name

    def _await_running(self, name: str, kinds: set[str]) -> Counter[str]:
        """Waits until the copy runs tasks, including all of these kinds, and counts them by kind."""

        def running() -> Counter[str]:
            for needed in (name, "web"):
                assert self._processes[needed].poll() is None, self._output(needed)
            counts = Counter(work.kind for work in self._unfinished(name))
            return counts if kinds <= counts.keys() else Counter()

        return eventually(running, SECONDS, describe=lambda: self._output(name))

    def _stop(self, name: str, stop: Stop) -> None:
        for _ in range(stop.signals):
            send_signal(self._processes[name], signal.SIGTERM, to_children=stop.reaches_children)
            time.sleep(0.02)  # The kernel merges signals that are pending together.
        self._await_exit(name)
        assert not self._unfinished(name), f"{stop} of {name} interrupted {self._unfinished(name)}"

    def _unfinished(self, name: str) -> list[journal.Work]:
        latest = {entry.work: entry.event for entry in journal.read(self._folder) if entry.process == name}
        return [work for work, event in latest.items() if event == "began"]

    def _await_exit(self, name: str) -> None:
        process = self._processes[name]
        eventually(lambda: process.poll() is not None, SECONDS, describe=lambda: self._output(name))
        assert process.returncode == 0, f"{name} exited with {process.returncode}:\n{self._output(name)}"

    def _await_outcomes(self) -> None:
        enqueued = self.work("enqueued").total()
        ended = "SELECT COUNT(*) FROM orbit_task WHERE finished_at IS NOT NULL OR state = 'UNKNOWN'"
        eventually(lambda: self._rows(ended) == [(enqueued,)], SECONDS, describe=self._findings)

    def _output(self, name: str) -> str:
        return (self._folder / f"{name}.log").read_text()

    def _rows(self, query: str) -> list[tuple[object, ...]]:
        with closing(connect(self._database_url)) as connection:
            cursor = connection.cursor()
            cursor.execute(query)
            return list(cursor.fetchall())


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--restarts", type=int, default=20)
    parser.add_argument("--copies", type=int, default=2, help="how many copies run between two restarts")
    parser.add_argument("--processes", type=int, default=1, help="worker processes in each copy")
    options = parser.parse_args()
    folder = Path(tempfile.mkdtemp(prefix="orbit-restarts-"))
    print(f"A failed run keeps its logs and journal in {folder}", flush=True)
    with private_database("restarts") as url, Deployment(folder, url, processes=options.processes) as deployment:
        findings = deployment.run(restarts=options.restarts, copies=options.copies)
    print("Enqueued:", dict(Counter(work.kind for work in deployment.work("enqueued"))))
    print("Running when their copy was stopped:", dict(deployment.running_at_stops))
    print(*findings, f"{options.restarts} restarts, {len(findings)} findings", sep="\n")
    if findings:
        return 1
    shutil.rmtree(folder)
    return 0


if __name__ == "__main__":
    sys.exit(main())
