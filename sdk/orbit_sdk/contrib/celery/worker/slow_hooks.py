"""Tracks the hooks, signals and errbacks that follow a task's ending, which no time limit stops.

After an upgrade in place, an older worker imports this module to read a spawned child's `_Watch`.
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
SILENCE_SECONDS = 1.0  # without a call of its overseer, after which a child's attempt has ended


@dataclass(eq=False)
class _Watch:
    reference: str
    label: str
    pid: int
    started_at: float
    slow_at: float
    limit_seconds: float
    ends_at: float = math.inf

    def __call__(self, ctx: object, pid: int) -> None:
        """As an `Overseer`, it stands for a child's hooks in the worker's process."""
        if (now := time.time()) >= self.slow_at:
            self.ends_at = now + SILENCE_SECONDS
            _watches.add(self)


_watches: set[_Watch] = set()


@contextmanager
def watching(request: Request, reference: str, started_at: float | None = None) -> Iterator[None]:
    """Surround the hooks. The task's function must have ended, because this replaces its overseer."""
    now, label = time.time(), f"{request.type}[{request.id}]"
    watch = _Watch(reference, label, os.getpid(), started_at or now, now + SLOW_SECONDS, _limit_of(request))
    set_overseer(watch)
    _watches.add(watch)
    try:
        yield
    finally:
        _watches.discard(watch)


def review() -> dict[str, tuple[float, int]]:
    """Log the hooks that have passed their limit. Return the start and the process of each delivery with slow ones."""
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
    """The hard limit, or else the soft one. A task that has failed for an invalid limit still calls its hooks."""
    (hard, soft), task, worker = request.time_limits or (None, None), request.task, this_worker()
    limits = (hard, task.time_limit, worker.time_limit, soft, task.soft_time_limit, worker.soft_time_limit)
    return next((limit for limit in limits if limit and isinstance(limit, int | float)), math.inf)
