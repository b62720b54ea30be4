"""Checks that `atomic` transfers and charges with `reconcile` happen exactly once, without an operator.

`python -m tests.system.faults.outcomes --database postgresql` runs the Django project in `teller` with two nodes and
three workers. It kills and freezes them and the database, which holds both Orbit's and the project's data. Exits 1 on a
broken promise, or if a fault or a case occurred too rarely.
"""

import itertools
import random
import signal
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial

import MySQLdb
import psycopg

from tests.system.faults.acts import Act
from tests.system.faults.audit_outcomes import EVERY, audit_outcomes, read_evidence, references, too_rare
from tests.system.faults.auditor import ENDS, History, audit
from tests.system.faults.database_servers import DatabaseServer
from tests.system.faults.projects import WORKER
from tests.system.faults.stage import PROCESSES, Stage, argument_parser, run_and_report
from tests.system.faults.teller_processes import WEB_NAME, Teller

NODES = 2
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
        self.teller = Teller(server, self)
        self.processes = self.teller.processes

    def start(self) -> list[Callable[[], None]]:
        self.teller.start(transfers=self.transfers, rate=100, workers=3, slots=32)
        return []

    def series(self) -> dict[str, dict[str, Act]]:
        of_database = {kind: self.server.faults()[kind] for kind in ("database killed", "database frozen")}
        of_servers = {"node killed": self.kill_node, "node frozen": self.freeze_node, **of_database}
        of_workers = {"worker killed": self.teller.kill_worker, "worker frozen": self.teller.freeze_worker}
        return {PROCESSES: self._paced(of_servers, SERVER_FAULTS), "workers": self._paced(of_workers, WORKER_FAULTS)}

    def _paced(self, faults: Mapping[str, Act], count: int) -> dict[str, Act]:
        """Spreads about `count` faults over the work. Paced by the clock, they would stall a slow machine."""
        gap = max(GAP_MIN, self.transfers // count)
        milestones = itertools.count(gap, gap)

        def inject(fault: Act, dice: random.Random) -> int | None:
            milestone = next(milestones)
            while not self.stopped.wait(0.5):
                if self.teller.transfers_begun() >= milestone:
                    return fault(dice)
            return 0

        return {kind: partial(inject, fault) for kind, fault in faults.items()}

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
        self.await_exit(WEB_NAME, self.patience)
        deadline = time.monotonic() + self.patience
        while self._count(f"state NOT IN {ENDS}") and time.monotonic() < deadline:  # The auditor says what is left.
            time.sleep(self.poll_seconds)

    def close(self) -> None:
        self.result.broken += self.teller.exits
        for name in self.teller.names(WORKER):
            self.processes[name].send_signal(signal.SIGTERM)
            self.await_exit(name, self.patience)
        self.stop_nodes([self.teller.tenant.token])

    def judge(self) -> None:
        history = History.read(self.folder.glob("*.history"))
        with self.database() as database, self.teller.database() as project:
            report = audit_outcomes(read_evidence(database, project, history), self.transfers)
            self.result.broken += report.faults + audit(database, [])
            self.result.too_rare += too_rare(report.counts, self.transfers)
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
