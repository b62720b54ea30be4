"""Enforces time limits and `revoke(terminate=True)` from the worker, so that a task that holds the GIL stops too.

The overseer signals the child when a limit has passed or the task is revoked. SIGUSR1 raises SoftTimeLimitExceeded in
the task, and SIGUSR2 raises `Terminated`, shortly before the worker kills the process.
"""

import math
import os
import signal
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

from celery.exceptions import SoftTimeLimitExceeded, TimeLimitExceeded
from celery.worker.request import Request
from django.db import Error as DatabaseError

from orbit_sdk.contrib.celery.project import this_worker
from orbit_sdk.contrib.celery.storage import revocations
from orbit_sdk.contrib.celery.tenants import of_request
from orbit_sdk.contrib.celery.worker import requests
from orbit_sdk.contrib.django.sharing.pooling import release_connections
from orbit_sdk.worker.databases.guard import own_statements
from orbit_sdk.worker.handling.context import Context
from orbit_sdk.worker.outcomes import Report, failure
from orbit_sdk.worker.running.processes import set_overseer

HARD_LIMIT = TimeLimitExceeded.__name__
EXIT_SECONDS = 1.0  # for a task's `finally` blocks, before its process is killed
KILL_SECONDS_MAX = 30.0  # how long a child that has unwound waits to be killed
LOOKUP_SECONDS = 1.0  # between two reads of the `Revocation`, once the task is canceled or has lost its lease

_interruptible = threading.Event()  # set while the task's function runs; the signals are ignored at other times
_terminated = threading.Event()  # set once `Terminated` has been raised in the current task


class Terminated(SystemExit):
    """Unwinds a task whose process is about to be killed."""


def handle_signals() -> None:
    """Install the child's handlers of SIGUSR1 and SIGUSR2.

    Celery terminates with SIGTERM. This uses SIGUSR2, because a service manager sends SIGTERM to every process.
    """

    def interrupt(number: int, frame: object) -> None:
        if not _interruptible.is_set():
            return
        if number == signal.SIGUSR1:
            raise SoftTimeLimitExceeded()
        _terminated.set()
        raise Terminated()

    signal.signal(signal.SIGUSR1, interrupt)
    signal.signal(signal.SIGUSR2, interrupt)


def call_limited(request: Request, function: Callable[[], object], *, retries_timeout: bool) -> object:
    """Call `function` under the time limits. After Terminated, the caller must wait until this process is killed."""
    hard, soft = request.time_limits
    hard = hard or request.task.time_limit or this_worker().time_limit or math.inf
    soft = soft or request.task.soft_time_limit or this_worker().soft_time_limit or math.inf
    started_at = time.monotonic()
    overseer = _Overseer(
        celery_id=str(request.id),
        tenant=of_request(request),
        soft_at=started_at + soft,
        hard_at=started_at + hard,
        hard_seconds=hard,
        retries_timeout=retries_timeout,
        soft_seconds=soft,
    )
    _terminated.clear()
    try:
        _interruptible.set()
        set_overseer(overseer)
        return function()
    finally:
        _interruptible.clear()
        if _terminated.is_set():  # The task may have caught the exception, or raised another while it unwound.
            raise Terminated()
        set_overseer(None)


@dataclass
class _Overseer:
    """Is created in the child, and called in the worker. The fields that end in `_at` are monotonic times."""

    celery_id: str
    tenant: str | None
    soft_at: float
    hard_at: float
    hard_seconds: float
    retries_timeout: bool  # whether the task may be retried after it has exceeded the hard limit
    soft_seconds: float = math.inf
    look_up_at: float = 0.0
    revoked_with: int = 0  # the revocation's signal that has been acted on; 0 is none
    report: Report | None = None  # what Orbit will be told, once it is decided that the child is killed
    kill_at: float = math.inf

    def __call__(self, ctx: Context, pid: int) -> Report | None:
        """Return a report once the child is to be killed."""
        now = time.monotonic()
        if self.report is None and now >= self.hard_at:
            message = f"the task exceeded its time limit of {self.hard_seconds:g} s"
            details = {"seconds": self.hard_seconds}
            self._terminate(pid, failure(HARD_LIMIT, message, details=details, retryable=self.retries_timeout))
            requests.log_hard_limit(self.hard_seconds, ctx.task.handler, self.celery_id)
        # A revoke reaches the worker as a requested cancel, but only while the task has its lease.
        if self.report is None and ctx.cancel_reason in ("REQUESTED", "LEASE_LOST") and now >= self.look_up_at:
            self.look_up_at = now + LOOKUP_SECONDS
            self._follow_revocation(ctx, pid)
        if self.report is None and now >= self.soft_at:
            self.soft_at = math.inf
            requests.log_soft_limit(self.soft_seconds, ctx.task.handler, self.celery_id)
            _send(pid, signal.SIGUSR1)
        return self.report if now >= self.kill_at else None

    def _follow_revocation(self, ctx: Context, pid: int) -> None:
        """Read the task's revocation, and act on its signal unless that has been done."""
        try:
            with own_statements():
                revocation = revocations.find(self.celery_id, self.tenant)
        except DatabaseError as error:
            self.look_up_at = time.monotonic() + 10 * LOOKUP_SECONDS
            ctx.log.warning("cannot read whether the task must be terminated: %s", error)
            return
        finally:
            release_connections()
        if revocation is None or revocation.signal == self.revoked_with:
            return
        self.revoked_with = revocation.signal
        if revocation.signal == signal.SIGUSR1:
            _send(pid, signal.SIGUSR1)
        elif revocation.signal == signal.SIGKILL:
            self.report, self.kill_at = Report("CANCELED"), 0.0
        elif revocation.signal:  # 0 is a revoke without `terminate`, which lets the task finish.
            self._terminate(pid, Report("CANCELED"))

    def _terminate(self, pid: int, report: Report) -> None:
        self.report, self.kill_at = report, time.monotonic() + EXIT_SECONDS
        _send(pid, signal.SIGUSR2)


def _send(pid: int, number: int) -> None:
    with suppress(ProcessLookupError):  # The worker is about to notice that the process has died.
        os.kill(pid, number)
