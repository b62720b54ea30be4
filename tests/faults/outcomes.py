"""Checks that `atomic` transfers and charges with `reconcile` happen exactly once, without an operator.

`python -m tests.faults.outcomes --database postgresql` runs the Django project in `teller` with two nodes and three
workers. It kills and freezes them and the database, which holds both Orbit's and the project's data. Exits 1 on a
broken promise, or if a fault or a case occurred too rarely.
"""

import itertools
import os
import random
import signal
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from urllib.parse import urlsplit

import MySQLdb
import psycopg

from tests.faults.acts import Act, freeze
from tests.faults.audit_outcomes import EVERY, audit_outcomes, read_evidence, references, too_rare
from tests.faults.auditor import ENDS, Database, History, audit
from tests.faults.database_servers import DatabaseServer
from tests.faults.stage import PROCESSES, Stage, argument_parser, run_and_report
from tests.support.python import PythonProcess
from tests.support.server import COMMAND_SECONDS_MAX, ROOT, bootstrap

NAME = "teller"  # of the project's database and of its application
NODES = 2
WORKERS = "worker-0", "worker-1", "worker-2"
WORKER_FROZEN_SECONDS = 6.0, 10.0  # longer than a lease
SERVER_FAULTS, WORKER_FAULTS = 13, 25
GAP_MIN = 150  # transfers between two faults of a series
SETTINGS = {
    "ORBIT_RESERVATION_MS": "5000",
    "ORBIT_LEASE_MS": "6000",
    "ORBIT_FINISH_GRACE_MS": "1000",
    "ORBIT_MAX_LOSSES": "50",
}


class Outcomes(Stage):
    has_proxies = False
    poll_seconds = 2.0

    def __init__(self, server: DatabaseServer, *, seed: int, patience: float, transfers: int) -> None:
        super().__init__(server.url, seed=seed, patience=patience, settings=[SETTINGS] * NODES)
        self.server, self.transfers = server, transfers
        self.tasks = sum(len(references(kind, range(transfers))) for kind in EVERY)
        self.tenant = bootstrap(server.url, application=NAME, namespace="one")
        self.project_url = urlsplit(server.url)._replace(path=f"/{NAME}").geturl()
        server.create_database(NAME)

    def start(self) -> list[Callable[[], None]]:
        self._start("migrate", self.urls[0], "django", "migrate", "--run-syncdb")
        self.await_exit("migrate", COMMAND_SECONDS_MAX)
        assert not self.result.broken, self.result.broken
        self._start("web", self.urls[0], "tests.faults.teller.web", str(self.transfers))
        for name in WORKERS:
            self._start_worker(name)
        assert self._busy_worker(random.Random(self.seed)), "no worker ran a transfer"
        return []

    def _start_worker(self, name: str) -> None:
        self._start(name, self.urls[WORKERS.index(name) % NODES], "django", "orbit", "--concurrency", "32")

    def _start(self, name: str, url: str, *arguments: str) -> None:
        environ = {
            "PATH": os.environ["PATH"],
            "PYTHONPATH": str(ROOT),
            "DJANGO_SETTINGS_MODULE": "tests.faults.teller.settings",
            "ORBIT_URL": url,
            "ORBIT_CREDENTIALS_FILE": str(self.tenant.path),
            "PROCESS_NAME": name,
            "TELLER_DATABASE_URL": self.project_url,
        }
        log = self.folder / f"{name}.log"
        self.processes[name] = PythonProcess(["-m", *arguments], env=environ, cwd=self.folder, stdout=log, stderr=log)

    def series(self) -> dict[str, dict[str, Act]]:
        of_database = {kind: self.server.faults()[kind] for kind in ("database killed", "database frozen")}
        of_servers = {"node killed": self.kill_node, "node frozen": self.freeze_node, **of_database}
        of_workers = {"worker killed": self.kill_worker, "worker frozen": self.freeze_worker}
        return {PROCESSES: self._paced(of_servers, SERVER_FAULTS), "workers": self._paced(of_workers, WORKER_FAULTS)}

    def _paced(self, faults: Mapping[str, Act], count: int) -> dict[str, Act]:
        """Spreads about `count` faults over the work. Paced by the clock, they would stall a slow machine."""
        gap = max(GAP_MIN, self.transfers // count)
        milestones = itertools.count(gap, gap)

        def inject(fault: Act, dice: random.Random) -> int | None:
            milestone = next(milestones)
            while not self.stopped.wait(0.5):
                histories = (self.folder / f"{name}.history" for name in WORKERS)
                if sum(path.read_bytes().count(b'"transfer.') for path in histories if path.exists()) >= milestone:
                    return fault(dice)
            return 0

        return {kind: partial(inject, fault) for kind, fault in faults.items()}

    def kill_worker(self, dice: random.Random) -> int:
        if name := self._busy_worker(dice):
            self.processes[name].kill()
            self.processes[name].wait()
            self._start_worker(name)
        return int(name is not None)

    def freeze_worker(self, dice: random.Random) -> int:
        if name := self._busy_worker(dice):
            freeze(self.processes[name].pid, dice, WORKER_FROZEN_SECONDS)
        return int(name is not None)

    def _busy_worker(self, dice: random.Random) -> str | None:
        """Waits for a worker that is running transfers, because a fault of an idle one proves nothing."""
        deadline = time.monotonic() + self.patience
        while not self.stopped.wait(0.1) and time.monotonic() < deadline:
            history = self.folder / f"{dice.choice(WORKERS)}.history"
            if history.exists() and history.stat().st_mtime > time.time() - 1:
                return history.stem
        return None

    def missing(self, kinds: Sequence[str]) -> list[str]:
        try:
            left = self.tasks - self._count("attempts > 0")
        except (MySQLdb.Error, psycopg.OperationalError) as error:
            return [f"nobody could count: {error}"]
        return [f"{left:,} tasks have not started"] if left > 0 else []

    def _count(self, condition: str) -> int:
        with self.database() as database:
            return int(database.value(f"SELECT COUNT(*) FROM orbit_task WHERE {condition}"))

    def rest(self) -> None:
        (self.folder / "stop").touch()
        self.await_exit("web", self.patience)
        deadline = time.monotonic() + self.patience
        while self._count(f"state NOT IN {ENDS}") and time.monotonic() < deadline:  # The auditor says what is left.
            time.sleep(self.poll_seconds)

    def close(self) -> None:
        for name in self.processes.keys() & WORKERS:
            self.processes[name].send_signal(signal.SIGTERM)
            self.await_exit(name, self.patience)
        self.stop_nodes([self.tenant.token])

    def judge(self) -> None:
        history = History.read(self.folder.glob("*.history"))
        with self.database() as database, Database(self.project_url) as project:
            report = audit_outcomes(read_evidence(database, project, history), self.transfers)
            self.result.broken += report.faults + audit(database, []) + too_rare(report.counts, self.transfers)
        self.result.lines += [f"{case}: {count:,}" for case, count in sorted(report.counts.items())]
        self.result.lines += [f"{count:5} x {kind}" for kind, count in sorted(self.result.hits.items())]


def main() -> int:
    parser = argument_parser(__doc__, minutes=30, pause=2, patience=240)
    parser.add_argument("--database", choices=("mariadb", "postgresql"), default="mariadb")
    parser.add_argument("--transfers", type=int, default=10_000, help="there is one charge for every five transfers")
    options = parser.parse_args()
    make = partial(Outcomes, seed=options.seed, patience=options.patience, transfers=options.transfers)
    return run_and_report(options, make, hits_min=options.transfers // 5_000, database=options.database)


if __name__ == "__main__":
    sys.exit(main())
