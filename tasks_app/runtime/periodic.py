"""Calls a function repeatedly, in a thread and with a database connection of its own.

The server regularly checks with one query which loops have no work, and sets those *idle*, so they need not query.
"""

import itertools
import logging
import math
import random
import threading
import time
from collections.abc import Callable, Sequence

from django.db import Error as DatabaseError
from django.db import close_old_connections, connections

from tasks_app.observability import telemetry
from tasks_app.runtime import watchdog
from tasks_app.runtime.first_start import first_start
from tasks_app.runtime.overload import UNLOADED, Load

logger = logging.getLogger(__name__)

JITTER_RATIO = 0.2
BATCHES_MAX = 50  # per run, so that one loop does not monopolize the database
PAUSE_SECONDS_MIN = 0.05  # before a run that `due_at` has brought forward
PAUSE_SECONDS_MAX = 30.0
_DOUBLINGS_MAX = 32  # Without a cap, the backoff would overflow a float after 1,024 failures.

# Under heavy overload, a loop with a backlog pauses after each batch, for the batch's duration times the ratio. The
# maximum keeps the pause from delaying work that becomes due for other tenants.
OVERLOAD_PAUSE_RATIO, OVERLOAD_PAUSE_SECONDS_MAX = 5, 0.3
# A loop stops being idle after the longer of these, in case the poll that calls `set_idle` hangs.
IDLE_SECONDS_MAX, IDLE_INTERVALS_MAX = 1.5, 3


class Loop:
    """Calls `work` every `seconds`, and at once when `wake` is set or `work` has returned True.

    `due_at` can bring a run forward, by returning the monotonic time at which work is due. With `runs_at_stop`, the
    loop calls `last_work` or `work` once more when it stops. With `paces_itself`, a run has no limit on its batches.
    While `first_start.holds_work()`, the database awaits its first `migrate`, and nothing runs.
    """

    def __init__(
        self,
        name: str,
        seconds: float,
        work: Callable[[], bool | None],
        *,
        wake: threading.Event | None = None,
        load: Load = UNLOADED,
        runs_at_stop: bool = False,
        last_work: Callable[[], None] | None = None,
        paces_itself: bool = False,
        due_at: Callable[[], float] = lambda: math.inf,
    ) -> None:
        self.name = name
        self.seconds = seconds
        self._work = work
        self._load = load
        self._paces_itself = paces_itself
        self._due_at = due_at
        self._last_work = (last_work or work) if runs_at_stop else None
        self._wake = wake or threading.Event()
        self._idle_until = 0.0
        self._has_skipped = False
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name=f"orbit-{name}", daemon=True)
        telemetry.LOOP_ERRORS.labels(loop=name)  # exports the series before its first failure

    def start(self) -> None:
        self._thread.start()

    def set_idle(self, is_idle: bool) -> None:
        """An idle loop skips its runs unless it is woken."""
        seconds = max(IDLE_SECONDS_MAX, IDLE_INTERVALS_MAX * self.seconds)
        self._idle_until = time.monotonic() + seconds if is_idle else 0.0
        if self._has_skipped and not is_idle:
            self._wake.set()

    def ask_to_stop(self) -> None:
        """No further batch begins, except the one for `runs_at_stop`."""
        self._stopping.set()
        self._wake.set()

    def stop(self, *, wait_seconds: float = 1.0) -> None:
        """Waits for the current batch. One that hangs is left behind, as in a crash."""
        self.ask_to_stop()
        self._thread.join(wait_seconds)

    @property
    def is_running(self) -> bool:
        return self._thread.is_alive()

    def _run(self) -> None:
        failures = 0
        # Even an idle loop does its first run, which may set something up, and the run after a failure, which logs the
        # recovery.
        may_skip = False
        while True:
            is_woken = self._wait_for_next_run(failures)
            if self._stopping.is_set():
                break
            is_idle = time.monotonic() < min(self._idle_until, self._due_at())
            self._has_skipped = may_skip and is_idle and not is_woken
            if not self._has_skipped and not first_start.holds_work():
                failures = self._run_batches(failures)
                may_skip = not failures
        if self._last_work is not None and not first_start.holds_work():
            self._work = self._last_work
            self._run_batches(failures)
        connections.close_all()

    def _wait_for_next_run(self, failures: int) -> bool:
        """Returns whether `wake` has ended the wait."""
        pause = _pause(self.seconds, failures)
        if self._has_skipped:  # An idle loop can sleep for longer, because `set_idle(False)` wakes it.
            pause = max(pause, self._idle_until - time.monotonic())
        elif not failures:
            pause = min(pause, max(self._due_at() - time.monotonic(), PAUSE_SECONDS_MIN))
        is_woken = self._wake.wait(min(pause, threading.TIMEOUT_MAX))
        if is_woken:
            self._wake.clear()
        return is_woken

    def _run_batches(self, failures: int) -> int:
        """Does one run. Takes and returns the number of consecutive runs that have failed."""
        try:
            close_old_connections()
            batches = itertools.count() if self._paces_itself else range(BATCHES_MAX)
            for _ in batches:
                began = time.monotonic()
                with watchdog.watched():
                    has_more = self._work()
                if not has_more or self._stopping.is_set():
                    break
                if self._load.is_heavy:
                    batch_seconds = time.monotonic() - began
                    self._stopping.wait(min(OVERLOAD_PAUSE_RATIO * batch_seconds, OVERLOAD_PAUSE_SECONDS_MAX))
        except Exception as error:  # the loop must survive any error; the next run may succeed
            telemetry.LOOP_ERRORS.labels(loop=self.name).inc()
            if not failures:
                telemetry.loop_failing(self.name, error)
            try:
                close_old_connections()
            except DatabaseError:  # It would end the loop. The next run tries again.
                logger.exception("a connection could not be closed")
            return failures + 1
        if failures:
            telemetry.loop_recovered(self.name)
        return 0


def stop_all(loops: Sequence[Loop], *, wait_seconds: float) -> None:
    """Signals all loops first, so that none begins another batch while one is being joined."""
    for loop in loops:
        loop.ask_to_stop()
    for loop in loops:
        loop.stop(wait_seconds=wait_seconds)


def _pause(seconds: float, failures: int) -> float:
    """Returns the time until the next run. It doubles with each failure, and jitter keeps nodes out of lockstep."""
    if failures:
        seconds = min(max(seconds, 0.5) * 2 ** min(failures, _DOUBLINGS_MAX), PAUSE_SECONDS_MAX)
    return seconds * random.uniform(1 - JITTER_RATIO, 1 + JITTER_RATIO)  # noqa: S311 - jitter
