"""Tracks the hooks and errbacks that run after a task's ending, which no time limit stops.

A hook that hangs occupies a slot although its task has ended. So tasks with slow hooks appear in `inspect().active()`,
and the log names those that overrun their time limit.

`review` runs in the worker's process, but hooks usually run in a child, which therefore sends the worker a copy of its
`_Watch` as the attempt's overseer.
"""

import logging
import math
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from celery.worker.request import Request

from orbit_sdk.contrib.celery.identity import this_worker
from orbit_sdk.worker.running.overseers import set_overseer

_log = logging.getLogger("orbit_sdk.celery")
SLOW_SECONDS = 2.0  # Hooks that end sooner cost no database write.
SILENCE_SECONDS = 1.0  # If the worker has not called a child's overseer for this long, the attempt has ended.


@dataclass(eq=False)
class _Watch:
    reference: str
    label: str
    pid: int
    started_at: float  # of the task, from which its time limit counts
    slow_at: float
    limit_seconds: float
    ends_at: float = math.inf  # when `review` drops the copy of a child's watch, unless it is called again

    def __call__(self, ctx: object, pid: int) -> None:
        """List a child's slow hooks in the worker's process, for as long as the worker keeps calling this overseer."""
        now = time.time()
        if now >= self.slow_at:
            self.ends_at = now + SILENCE_SECONDS
            _watches.add(self)


_watches: set[_Watch] = set()  # this process's own watches and, in a worker, the slow ones of its children


@contextmanager
def watching(request: Request, reference: str, started_at: float | None = None) -> Iterator[None]:
    """Track the hooks that run in the block. The task's function must have ended, as this replaces its overseer."""
    now, label = time.time(), f"{request.type}[{request.id}]"
    watch = _Watch(reference, label, os.getpid(), started_at or now, now + SLOW_SECONDS, _limit_of(request))
    set_overseer(watch)
    _watches.add(watch)
    try:
        yield
    finally:
        _watches.discard(watch)


def review() -> dict[str, tuple[float, int]]:
    """Log the hooks that have passed their limit. Return the start time and PID of slow ones, by reference."""
    now, slow = time.time(), {}
    for watch in _watches.copy():
        if now >= watch.ends_at:
            _watches.discard(watch)
        elif now >= watch.slow_at:
            slow[watch.reference] = (watch.started_at, watch.pid)
            if now >= watch.started_at + watch.limit_seconds:
                message = "Task %s has passed its time limit (%gs) in a hook, which keeps running in process %d."
                _log.error(message, watch.label, watch.limit_seconds, watch.pid)
                watch.limit_seconds = math.inf
    return slow


def _limit_of(request: Request) -> float:
    """Return the first valid time limit. A task that has failed for an invalid one still calls its hooks."""
    hard, soft = request.time_limits or (None, None)
    task, worker = request.task, this_worker()
    limits = (hard, task.time_limit, worker.time_limit, soft, task.soft_time_limit, worker.soft_time_limit)
    return next((limit for limit in limits if limit and isinstance(limit, int | float)), math.inf)
