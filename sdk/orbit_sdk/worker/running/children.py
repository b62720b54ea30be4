"""The worker's side of one child."""

import multiprocessing
import os
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from multiprocessing.connection import Connection, Pipe
from typing import Protocol

from orbit_sdk.contract.supervision import describe_exit
from orbit_sdk.credentials import Credentials
from orbit_sdk.worker.handling.context import Context
from orbit_sdk.worker.internals.python import start_resource_tracker
from orbit_sdk.worker.outcomes import Report
from orbit_sdk.worker.running import processes
from orbit_sdk.worker.running.processes import Job, Outcome, Overseer, SetOverseer, Spent
from orbit_sdk.worker.running.system.forks import detach_on_fork, stop_signals_blocked
from orbit_sdk.worker.running.system.template import Target
from orbit_sdk.worker.session.attempts import Attempt
from orbit_sdk.worker.session.lease_clock import OVERDUE_SECONDS, elapsed

_POLL_SECONDS = 0.05
_STATUS_SECONDS = 5.0  # how long to wait for the exit status of a killed child


class Process(Protocol):
    @property
    def pid(self) -> int | None: ...

    @property
    def exitcode(self) -> int | None: ...

    def join(self, timeout: float | None = None) -> None: ...

    def kill(self) -> None: ...


StartProcess = Callable[[Target, Connection], Process]


def spawn(target: Target, pipe: Connection) -> Process:
    process = multiprocessing.get_context("spawn").Process(target=target, args=(pipe,), daemon=True)
    if sys.platform != "win32":
        start_resource_tracker()  # Starting it unblocks the stop signals, so it must start first.
    # A child killed while it imports the program would look like a broken program, and its task would fail.
    with stop_signals_blocked():
        process.start()
    return process


class NotStarted(Exception):
    """The child failed to start, so no handler ran."""


class Child:
    """Creating it starts the process, or raises NotStarted."""

    def __init__(self, start: StartProcess, target: Target, index: int) -> None:
        self.index = index
        self.is_spent = False  # It takes no further job.
        self._is_killed = False
        try:
            self._pipe, child_end = Pipe()
            detach_on_fork(self._pipe)
            with child_end:
                self._process = start(target, child_end)
        except Exception as error:
            raise NotStarted(str(error) or type(error).__name__) from error
        self.pid = self._process.pid or 0

    def wait_ready(self, seconds_max: float) -> None:
        try:
            if not self._pipe.poll(seconds_max):
                raise NotStarted(f"it was not ready within {seconds_max:g} s")
            self._pipe.recv()
        except (EOFError, OSError) as error:
            raise NotStarted("it exited while importing the program; see its standard error") from error

    @property
    def has_died_idle(self) -> bool:
        # An idle child sends nothing, so only its exit makes the pipe readable.
        try:
            return self._pipe.poll()
        except OSError:  # Windows reports the end of a pipe in this way.
            return True

    def run(
        self,
        job: Job,
        context: Context,
        attempt: Attempt,
        credentials: Callable[[], Credentials],
        on_outcome: Callable[[Outcome], None],
    ) -> Report:
        """Send the job and wait for its report. Raises EOFError or OSError when the child is gone.

        The child is killed if it outlasts its timeout, if its overseer says so, or soon after it loses its lease.
        """
        self._pipe.send(replace(job, outlives_lease=attempt.outlives_lease))
        sent_cancel_reason: str | None = None
        sent_status = (sent_cancel_reason, job.lease_ends_at, job.credentials)
        kill_at = attempt.hard_deadline + OVERDUE_SECONDS
        overseer: Overseer | None = None
        while elapsed() < kill_at:
            status = (context.cancel_reason, attempt.lease_ends_at, credentials())
            if status != sent_status:
                self._pipe.send(status)
                sent_status = status
                sent_cancel_reason = status[0]
                if context.cancel_reason == "LEASE_LOST" and not attempt.outlives_lease:
                    kill_at = min(kill_at, elapsed() + processes.KILL_SECONDS)

            if self._pipe.poll(_POLL_SECONDS):
                match self._pipe.recv():
                    case Report() as report:  # The job and its cleanup have ended.
                        return report
                    case Outcome() as outcome:  # The outcome is known, but the cleanup is still to come.
                        on_outcome(outcome)
                    case SetOverseer() as change:
                        overseer = change.overseer
                    case Spent():  # The child has reached a limit, and must be replaced.
                        self.is_spent = True
                    case str(text):
                        context._write_log(text)
                    case progress:
                        context.progress(*progress)

            if overseer is None:
                # Only a Celery task sets an overseer. Without one, it is outside its function, and that code is allowed
                # to finish. So none of the checks below apply.
                continue
            if attempt.is_awaited and attempt.must_stop:
                # The server has not allowed it to continue without its lease.
                break
            if context.cancel_reason != sent_cancel_reason:
                # The child must be told first, because the overseer can block on a database.
                continue
            verdict = overseer(context, self.pid)
            if verdict is not None:
                self._kill_for_overseer()
                if job.handler.on_kill is not None:
                    job.handler.on_kill(context, verdict)
                return verdict
        self.kill()
        raise EOFError("it did not stop after its lease was lost")

    def _kill_for_overseer(self) -> None:
        """Raises EOFError if the task's function returned just before the kill, which voids the overseer's report."""
        self.kill()
        self._process.join(_STATUS_SECONDS)
        if any(isinstance(message, SetOverseer) for message in self._last_messages()):
            raise EOFError("it had just dismissed its overseer, so its outcome is unknown")

    def _last_messages(self) -> Iterator[object]:
        with suppress(EOFError, OSError):
            while self._pipe.poll():
                yield self._pipe.recv()

    def ask_to_exit(self) -> None:
        with suppress(OSError):
            self._pipe.send(None)

    def end(self, *, timeout: float = 1.0, spares_descendants: bool = False) -> None:
        """Wait for the exit, and then kill what is left of the child's process group.

        With `spares_descendants`, nothing is killed if the child has exited cleanly.
        """
        deadline = elapsed() + timeout
        with suppress(OSError):
            # The pipe becomes readable when the child exits. Unlike `join`, this works even if the template has died.
            self._pipe.poll(timeout)
        self._pipe.close()
        self._process.join(max(0.0, deadline - elapsed()))
        if not spares_descendants or self._process.exitcode != 0:
            self.kill()
            self._process.join(_STATUS_SECONDS)

    def kill(self) -> None:
        if self._is_killed:  # its id may belong to another process by now
            return
        self._is_killed = self.is_spent = True
        self._process.kill()
        if sys.platform != "win32" and self.pid:
            with suppress(ProcessLookupError, PermissionError):  # the group is empty, or does not exist yet
                os.killpg(self.pid, signal.SIGKILL)

    def describe_exit(self) -> str:
        code = self._process.exitcode
        if code is None:
            return "ended with an unknown status"
        return describe_exit(code)
