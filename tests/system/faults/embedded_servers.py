"""Injects faults into instances of a Django project whose embedded servers send its outbox, and audits every order.

`torture.py` has separate servers. Here `NODE` derives Orbit's database from the project's, so one transaction accepts a
task, marks its outbox entry as sent, and often starts it too.
"""

import json
import os
import random
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from urllib.parse import urlsplit

from tests.support.database_proxy import How, Loss, When
from tests.support.server import ROOT, free_port
from tests.support.waiting import eventually
from tests.system.faults.acts import Act, freeze, send_signal, with_descendants
from tests.system.faults.audit_kiosk import audit_kiosk, read_evidence
from tests.system.faults.auditor import ENDS, Database, audit_rows, leases_were_kept, read_usage, wrong_counts
from tests.system.faults.database_servers import DatabaseServer, outage_errors
from tests.system.faults.restarted import journal
from tests.system.faults.stage import LOST, PROCESSES, Stage, argument_parser, lose_commits, run_and_report

NAME, WEB = "kiosk", "web"
INSTANCES = "instance-0", "instance-1"
LEASE_MS = 6_000
SETTINGS = {"ORBIT_RESERVATION_MS": 3_000, "ORBIT_LEASE_MS": LEASE_MS, "ORBIT_FINISH_GRACE_MS": 1_000}
OUTBOX = "orbit_outbox_outboxentry"
# After a fault, the project's own relay sends for ten seconds. Without calm spells, the server would never do so.
CALM_SECONDS = 15.0
STARTED_WHEN_ACCEPTED = (
    "SELECT COUNT(*) FROM orbit_task JOIN orbit_attempt a USING (task_id) WHERE a.started_at = created_at"
)


class EmbeddedServers(Stage):
    def __init__(self, server: DatabaseServer, *, seed: int, patience: float, rate: float) -> None:
        self._url = urlsplit(server.url)._replace(path=f"/{NAME}").geturl()
        self._is_postgresql = server.url.startswith("postgres")
        server.create_database(NAME)
        if not self._is_postgresql:
            server.create_database(f"{NAME}_orbit")
        orbit_url = self._url if self._is_postgresql else f"{self._url}_orbit"
        super().__init__(orbit_url, seed=seed, patience=patience, settings=[])
        self._server, self._rate = server, rate
        self._proxy = server.proxy(self._url, None)
        self.proxies.append(self._proxy)
        self._node = {"BIND": f"127.0.0.1:{free_port()}", "SETTINGS": SETTINGS}
        self._running: dict[str, subprocess.Popen[bytes]] = {}

    def start(self) -> Sequence[Callable[[], None]]:
        (self.folder / journal.FILE).touch()
        self._start("migrate", "django", "migrate", "--run-syncdb")
        assert self._running["migrate"].wait() == 0, self._log("migrate").read_text()
        for name in INSTANCES:
            self._start_instance(name)
            eventually(partial(self._is_ready, name), self.patience, describe=self._log(name).read_text)
        self._start(WEB, "tests.system.faults.kiosk.web", str(self.seed), str(self._rate))
        return [self._restart_instances]

    def series(self) -> dict[str, dict[str, Act]]:
        of_database = self._server.faults()
        faults: dict[str, Act] = {
            "instance killed": partial(self._signal_instance, signal.SIGKILL, to_children=True),
            "instance stopped": partial(self._signal_instance, signal.SIGTERM, to_children=False),
            "worker frozen": lambda dice: self._disturb(self._running[dice.choice(INSTANCES)].pid, freeze, dice),
            "server killed": lambda dice: self._disturb(self._any_server(dice), _kill, dice),
            "server frozen": lambda dice: self._disturb(self._any_server(dice), freeze, dice),
            "database killed": of_database["database killed"],
            "database frozen": of_database["database frozen"],
            "connections cut": self.cut_connections,
            "outbox locked": self._lock_outbox,
        }
        losses = {f"{LOST} {when.value}": partial(self._lose_acceptances, when) for when in When}
        return {PROCESSES: faults, "commits": losses}

    def missing(self, kinds: Sequence[str]) -> None:
        """Only time ends the run."""

    def rest(self) -> None:
        (self.folder / journal.STOP_FILE).touch()
        if self._running[WEB].wait(self.patience):
            self.result.broken.append(f"the web process failed: {self._log(WEB).read_text()[-1500:]}")
        with suppress(AssertionError):  # The audit names what is left.
            eventually(self._is_at_rest, self.patience)

    def close(self) -> None:
        for process in self._running.values():
            send_signal(process, signal.SIGKILL, to_children=True)
            process.wait()
        self._proxy.close()

    def judge(self) -> None:
        with self.database() as orbit, Database(self._url) as project:
            evidence = read_evidence(orbit, project, journal.read(self.folder))
            self.result.broken += audit_kiosk(evidence) + audit_rows(orbit) + wrong_counts(read_usage(orbit))
            self.result.broken += leases_were_kept(orbit, lease_ms=LEASE_MS)
            started_at_once = orbit.value(STARTED_WHEN_ACCEPTED)
        logs = "".join(self._log(name).read_text(errors="replace") for name in INSTANCES)
        cases = {
            "tasks started by the transaction that accepted them": started_at_once,
            "times that a project's relay took over from its server": logs.count("sends the outbox for now"),
        }
        self.result.too_rare += [f"no {case}" for case, count in cases.items() if not count]
        counts = {"tasks": len(evidence.states), **Counter(evidence.states.values()), **cases, **self.result.hits}
        self.result.lines += [f"{count:7,} {name}" for name, count in counts.items()]

    # -- Processes

    def _start(self, name: str, *arguments: str) -> None:
        environ = {
            "PATH": os.environ["PATH"],
            "PYTHONPATH": str(ROOT),
            "PYTHONUNBUFFERED": "1",
            "DJANGO_SETTINGS_MODULE": "tests.system.faults.kiosk.settings",
            "PROJECT_DATABASE_URL": self._proxy.instead_of(self._url),
            "NODE": json.dumps(self._node),
            "PROCESS_NAME": name,
        }
        with self._log(name).open("ab") as log:
            command = [sys.executable, "-m", *arguments]
            self._running[name] = subprocess.Popen(command, cwd=self.folder, env=environ, stdout=log, stderr=log)

    def _start_instance(self, name: str) -> None:
        self._start(name, "django", "orbit", "--concurrency", "4")

    def _restart_instances(self) -> None:
        """Acts as the process manager."""
        while not self.finished.wait(1):
            for name in INSTANCES:
                if self._running[name].poll() is not None:
                    self._start_instance(name)

    def _is_ready(self, name: str) -> bool:
        return "orbit: worker" in self._log(name).read_text()

    def _log(self, name: str) -> Path:
        return self.folder / f"{name}.log"

    def _is_at_rest(self) -> bool:
        with self.database() as orbit, Database(self._url) as project:
            is_sent = not project.value(f"SELECT COUNT(*) FROM {OUTBOX} WHERE state = 'PENDING'")
            return is_sent and not orbit.value(
                f"SELECT COUNT(*) FROM orbit_task WHERE state NOT IN {(*ENDS, 'UNKNOWN')}"
            )

    def _any_server(self, dice: random.Random) -> int | None:
        servers = []
        for name in INSTANCES:
            for pid in with_descendants(self._running[name].pid):
                with suppress(FileNotFoundError, ProcessLookupError):  # It has exited.
                    if b"orbit_embedded" in Path(f"/proc/{pid}/cmdline").read_bytes():
                        servers.append(pid)
        return dice.choice(servers) if servers else None

    # -- Faults

    def _signal_instance(self, number: int, dice: random.Random, *, to_children: bool) -> None:
        send_signal(self._running[dice.choice(INSTANCES)], number, to_children=to_children)

    def _disturb(self, pid: int | None, act: Callable[[int, random.Random], None], dice: random.Random) -> int:
        if pid is None:
            return 0
        try:
            act(pid, dice)
        except ProcessLookupError:
            return 0
        return 1

    def _lock_outbox(self, dice: random.Random) -> int:
        """As a migration does."""
        try:
            with Database(self._url) as project:
                project.rows(f"BEGIN; LOCK TABLE {OUTBOX}" if self._is_postgresql else f"LOCK TABLES {OUTBOX} WRITE")
                time.sleep(dice.uniform(1, 4))
        except outage_errors():
            return 0
        return 1

    def _lose_acceptances(self, when: When, dice: random.Random) -> int:
        self.stopped.wait(dice.uniform(0, CALM_SECONDS))
        loss = Loss(when, dice.choice([How.CLOSE, How.RESET]))
        return lose_commits(self._proxy, loss, times=dice.randint(1, 4), saying=b"ACCEPTED")


def _kill(pid: int, dice: random.Random) -> None:
    os.kill(pid, signal.SIGKILL)


def main() -> int:
    parser = argument_parser(__doc__, minutes=10, pause=CALM_SECONDS, patience=180)
    parser.add_argument("--database", choices=("mariadb", "postgresql", "pgbouncer"), default="postgresql")
    parser.add_argument("--rate", type=float, default=30, help="orders per second")
    options = parser.parse_args()
    make = partial(EmbeddedServers, seed=options.seed, patience=options.patience, rate=options.rate)
    return run_and_report(options, make, hits_min=1, database=options.database)


if __name__ == "__main__":
    sys.exit(main())
