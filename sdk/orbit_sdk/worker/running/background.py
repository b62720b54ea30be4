"""Runs a worker's background jobs, such as the outbox relay, in threads, and notices those that crash or hang."""

import logging
import math
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial

from orbit_sdk.errors import OrbitError

# A job receives an event, and must return soon after that is set. It may also return earlier. Each time it checks the
# event or waits for it, it shows that it does not hang.
Job = Callable[[threading.Event], None]

_log = logging.getLogger("orbit_sdk.worker")
RESTART_SECONDS = 1.0
CRASHES_MAX = 5
STABLE_SECONDS = 60.0  # A job that has run this long starts again with a count of 0 crashes.
HANG_SECONDS = 600.0  # Far more than a request takes to time out, so that an outage is not mistaken for a hang.
WATCH_SECONDS = 10.0
REMIND_SECONDS = 1.0  # between two calls of `on_failure`


class JobFailed(Exception):
    """Raised by a job that needs the program to end. The message completes "Stopping, because …"."""


@contextmanager
def in_background(
    *jobs: Job, join_seconds: float | None = None, on_failure: Callable[[], None] = lambda: None
) -> Iterator[None]:
    """Run `jobs` in threads during the block, and restart those that crash.

    If one keeps crashing, hangs or raises JobFailed, `on_failure` is called repeatedly until the block ends.
    OrbitError is then raised.
    """
    ended = threading.Event()
    changed = threading.Event()  # wakes `_watch` when a job fails or the block ends
    runners = [_Runner(job, changed.set) for job in jobs]
    for runner in runners:
        runner.start()
    if runners:
        watch = partial(_watch, runners, changed, ended, on_failure)
        threading.Thread(target=watch, name="orbit-jobs", daemon=True).start()
    try:
        yield
    finally:
        ended.set()
        changed.set()
        for runner in runners:
            runner.stopping.set()
        for runner in runners:
            if runner.failure is None:
                runner.join(HANG_SECONDS if join_seconds is None else join_seconds)
    failures = [runner.failure for runner in runners if runner.failure is not None]
    if failures:
        raise OrbitError("; ".join(failures))


class _WatchedEvent(threading.Event):
    """The event that stops a job. It measures how long the job has not looked at it."""

    # `_watch` adds to this. Unlike a clock, it leaves out time during which the whole process is frozen.
    unchecked_seconds = 0.0

    def is_set(self) -> bool:
        self.unchecked_seconds = 0.0
        return super().is_set()

    def wait(self, timeout: float | None = None) -> bool:
        self.unchecked_seconds = -math.inf  # A waiting job does not hang, however much `_watch` adds.
        try:
            return super().wait(timeout)
        finally:
            self.unchecked_seconds = 0.0


class _Runner(threading.Thread):
    def __init__(self, job: Job, on_failure: Callable[[], None]) -> None:
        function = job.func if isinstance(job, partial) else job
        super().__init__(name=getattr(function, "__qualname__", type(function).__name__), daemon=True)
        self._job = job
        self._on_failure = on_failure
        self.stopping = _WatchedEvent()
        self.failure: str | None = None

    def run(self) -> None:
        self._run_job()
        if self.failure is not None:
            self._on_failure()

    def _run_job(self) -> None:
        crashes = 0
        while True:
            began = time.monotonic()
            try:
                self._job(self.stopping)
                return
            except JobFailed as error:
                self.failure = str(error)
                return
            except BaseException:  # A job imports the project's modules, which can even raise SystemExit.
                _log.exception("The background job %s crashed.", self.name)
            if time.monotonic() - began >= STABLE_SECONDS:
                crashes = 0
            crashes += 1
            if crashes >= CRASHES_MAX:
                self.failure = f"the background job {self.name} crashed {crashes} times in a row"
                return
            if self.stopping.wait(RESTART_SECONDS * 2 ** (crashes - 1)):
                return


def _watch(
    runners: Sequence[_Runner], changed: threading.Event, ended: threading.Event, on_failure: Callable[[], None]
) -> None:
    while not (changed.wait(WATCH_SECONDS) and ended.is_set()):
        for runner in runners:
            runner.stopping.unchecked_seconds += WATCH_SECONDS
            if runner.is_alive() and runner.stopping.unchecked_seconds > HANG_SECONDS:
                runner.failure = f"the background job {runner.name} has hung for {HANG_SECONDS:g} s"
            if runner.failure is not None:
                on_failure()
                _log.error("Stopping, because %s.", runner.failure)
                # A worker that has yet to start ignores a request to stop, so the call is repeated.
                while not ended.wait(REMIND_SECONDS):
                    on_failure()
                return
