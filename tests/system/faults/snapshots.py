"""The fault of a backup or a report: an old snapshot, for which the database keeps every later version of each row."""

import random
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack

from tests.system.faults.acts import Act
from tests.system.faults.auditor import Database
from tests.system.faults.database_servers import outage_errors

CALM_SECONDS = 30.0, 60.0
HELD_SECONDS = 60.0  # Orbit changes its reads only after a snapshot has lasted for up to 30 seconds.
RETRY_SECONDS = 60.0  # for how long interrupted snapshots are replaced
POLL_SECONDS = 1.0


class Snapshots:
    """`databases` connect to each database, because on PostgreSQL a snapshot keeps only the rows of its own."""

    def __init__(self, databases: Sequence[Callable[[], Database]], stopped: threading.Event) -> None:
        self._databases, self._stopped = databases, stopped
        self._ages: dict[float, float] = {}  # in seconds, by the time at which the snapshots were taken

    def faults(self) -> dict[str, Act]:
        return {"snapshot held": self._hold}

    def summary(self) -> str:
        ages = self._ages.values()
        return (
            f"snapshots held in {len(self._databases)} databases: {sum(ages):.0f} s in all,"
            f" without interruption for {', '.join(f'{age:.0f}' for age in sorted(ages, reverse=True)) or 0} s"
        )

    def _hold(self, dice: random.Random) -> int:
        self._stopped.wait(dice.uniform(*CALM_SECONDS))
        before, end = len(self._ages), time.monotonic() + RETRY_SECONDS
        while time.monotonic() < end and not self._stopped.is_set():
            try:
                self._hold_once()
                break
            except outage_errors():  # Another fault has ended a session or the server, so the backup starts again.
                self._stopped.wait(POLL_SECONDS)
        return int(len(self._ages) > before)

    def _hold_once(self) -> None:
        with ExitStack() as stack:
            sessions = [stack.enter_context(connect()) for connect in self._databases]
            for session in sessions:
                stack.enter_context(session.snapshot())
                session.rows("SELECT 1")  # PostgreSQL takes the snapshot at the first query.
            taken_at = time.monotonic()
            while time.monotonic() < taken_at + HELD_SECONDS and not self._stopped.wait(POLL_SECONDS):
                for session in sessions:
                    session.rows("SELECT 1")
                self._ages[taken_at] = time.monotonic() - taken_at
