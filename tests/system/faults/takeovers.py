"""Freezes and kills the copy of the Celery project that holds the shared jobs, and sees another copy take them over."""

import itertools
import random
import signal
import statistics
import time
from collections import Counter
from collections.abc import Iterator
from functools import partial

from tests.system.faults.acts import Act
from tests.system.faults.database_servers import outage_errors
from tests.system.faults.depot_processes import Depot
from tests.system.faults.stage import Stage

JOBS = {"relay": "relay", "synchronizer": "celery"}  # how the name of each job's lease begins
LEASES = "SELECT job, holder FROM orbit_outbox_joblease WHERE holder <> '' ORDER BY renewed_at"
CALM_SECONDS = 15.0  # before each fault; starting a copy is expensive
POLL_SECONDS = 0.5
# For a holder or a takeover. Other faults can prevent both, so a run fails only if it has too few takeovers.
PATIENCE_SECONDS = 30
OVERSLEPT_SECONDS = 0.5, 3.0  # after the takeover, so that the new holder gets ahead of the old one


class Takeovers:
    def __init__(self, depot: Depot, stage: Stage) -> None:
        self._depot, self._stage = depot, stage
        self._seconds: dict[str, list[float]] = {job: [] for job in JOBS}  # that each takeover took
        self._missed = Counter[str]()
        self._has_begun = False  # `--only` may leave these faults out.

    def faults(self) -> dict[str, Act]:
        """Different copies may hold the jobs, so each fault aims at them in turn."""
        return {
            "holder of shared jobs frozen": partial(self._inject, signal.SIGSTOP, itertools.cycle(JOBS)),
            "holder of shared jobs killed": partial(self._inject, signal.SIGKILL, itertools.cycle(reversed(JOBS))),
        }

    def summary(self) -> list[str]:
        return [
            f"takeovers of the {job} from a frozen or killed copy: {len(seconds)}"
            + (f" (median {statistics.median(seconds):.1f} s, at most {max(seconds):.1f} s)" if seconds else "")
            + f"; not within {PATIENCE_SECONDS} s: {self._missed[job]}"
            for job, seconds in self._seconds.items()
        ]

    def too_rare(self, at_least: int) -> list[str]:
        return [
            f"only {len(seconds)} takeovers of the {job}, not {at_least}"
            for job, seconds in self._seconds.items()
            if self._has_begun and len(seconds) < at_least
        ]

    def _inject(self, number: signal.Signals, jobs: Iterator[str], dice: random.Random) -> int:
        self._has_begun = True
        self._stage.stopped.wait(CALM_SECONDS)
        job = next(jobs)
        for holders in self._watch():
            with self._depot.reserved(holders.get(job)) as name:
                if name is not None:
                    held = {one for one, pid in holders.items() if pid == holders[job]}
                    return int(self._interrupt(name, number, held, dice))
        return 0

    def _interrupt(self, name: str, number: signal.Signals, jobs: set[str], dice: random.Random) -> bool:
        """The copy comes back only after the takeover. A frozen one then believes that it still holds the jobs."""
        process = self._depot.processes[name]
        if number == signal.SIGKILL:
            with self._depot.killed(name):
                return self._await_takeover(process.pid, jobs)
        process.send_signal(number)
        try:
            return self._await_takeover(process.pid, jobs)
        finally:
            self._stage.stopped.wait(dice.uniform(*OVERSLEPT_SECONDS))
            process.send_signal(signal.SIGCONT)

    def _await_takeover(self, pid: int, jobs: set[str]) -> bool:
        """Returns whether another copy took over any of the jobs."""
        begin, left = time.monotonic(), set(jobs)
        for holders in self._watch():
            for job in [job for job in left if holders.get(job, pid) != pid]:
                self._seconds[job].append(time.monotonic() - begin)
                left.remove(job)
            if not left:
                break
        if not self._stage.stopped.is_set():
            self._missed.update(left)
        return left != jobs

    def _watch(self) -> Iterator[dict[str, int]]:
        """Keeps yielding the process ID of each job's holder."""
        deadline = time.monotonic() + PATIENCE_SECONDS
        while not self._stage.stopped.wait(POLL_SECONDS) and time.monotonic() < deadline:
            try:
                with self._depot.database() as database:
                    leases = database.rows(LEASES)
            except outage_errors():
                continue
            yield {
                job: int(holder.split(":")[1])
                for job, prefix in JOBS.items()
                for lease, holder in leases
                if lease.startswith(prefix)
            }
