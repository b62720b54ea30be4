"""Runs the Django project in `teller` during a fault run: its web process and workers, and their faults."""

import random
import time
from functools import partial

from tests.support.server import bootstrap
from tests.system.faults.acts import Act, freeze
from tests.system.faults.database_servers import DatabaseServer
from tests.system.faults.projects import WEB, WORKER, Project
from tests.system.faults.stage import Stage, Tls

NAME = "teller"  # of the project's database and of its application
WEB_NAME = "teller-web"
FROZEN_SECONDS = 6.0, 10.0  # longer than a lease
BUSY_SECONDS = 0.4  # A transfer runs for at least this long after its booking.
CALM_SECONDS = 4.0  # before each fault, so that most attempts end without one


class Teller(Project):
    def __init__(self, server: DatabaseServer, stage: Stage, tls: Tls | None = None) -> None:
        super().__init__(NAME, bootstrap(server.url, application=NAME, namespace="one"), server, stage.folder, tls)
        self._stage = stage

    def start(self, *, transfers: int, rate: int, workers: int, slots: int) -> None:
        """Returns once a transfer runs. `rate` is in transfers per second."""
        urls = self._stage.urls
        self._add(WEB_NAME, WEB, urls[0], "tests.system.faults.teller.web", str(transfers), str(rate))
        for number in range(workers):
            name = f"teller-worker-{number}"
            self._add(name, WORKER, urls[number % len(urls)], "django", "orbit", f"--concurrency={slots}")
        assert self._busy_worker(random.Random(self._stage.seed)), "no worker ran a transfer"

    def transfers_begun(self) -> int:
        histories = map(self._history, self.names(WORKER))
        return sum(path.read_bytes().count(b'"transfer.') for path in histories if path.exists())

    def faults(self) -> dict[str, Act]:
        def inject(fault: Act, dice: random.Random) -> int | None:
            return 0 if self._stage.stopped.wait(CALM_SECONDS) else fault(dice)

        return {
            "atomic task's worker killed": partial(inject, self.kill_worker),
            "atomic task's worker frozen": partial(inject, self.freeze_worker),
            "atomic task's COMMIT unanswered": partial(inject, partial(self._lose_commits, [b"teller_account"])),
        }

    def kill_worker(self, dice: random.Random) -> int:
        if name := self._busy_worker(dice):
            self._restart(name, dice)
        return int(name is not None)

    def freeze_worker(self, dice: random.Random) -> int:
        if name := self._busy_worker(dice):
            freeze(self.processes[name].pid, dice, FROZEN_SECONDS)
        return int(name is not None)

    def _busy_worker(self, dice: random.Random) -> str | None:
        """Waits for a worker that is running transfers, because a fault of an idle one proves nothing."""
        deadline = time.monotonic() + self._stage.patience
        while not self._stage.stopped.wait(0.1) and time.monotonic() < deadline:
            history = self._history(dice.choice(self.names(WORKER)))
            if history.exists() and history.stat().st_mtime > time.time() - BUSY_SECONDS:
                return history.stem
        return None
