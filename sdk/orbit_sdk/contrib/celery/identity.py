"""Records which Celery worker this process belongs to. A child process has the identity of its worker."""

import os
from dataclasses import dataclass

from celery import Celery
from celery.utils.nodenames import default_nodename


@dataclass(frozen=True)
class Identity:
    hostname: str  # the node name, as `celery worker -n` sets it
    pid: int
    time_limit: float | None = None  # Both limits apply to the tasks that have none of their own.
    soft_time_limit: float | None = None
    # True under `celery worker`, which imitates Celery's worker where Orbit's differs, as when a child dies or is idle.
    # See docs/reference/celery-worker.md.
    has_celery_defaults: bool = False

    @property
    def name(self) -> str:
        return f"{self.hostname}:{self.pid}"


@dataclass
class _ThisProcess:
    identity: Identity | None = None
    app: Celery | None = None  # the one that `celery --app` names


this_process = _ThisProcess()


def this_worker() -> Identity:
    """Return the worker's identity. Without a worker, as in a test, it has Celery's default name."""
    return this_process.identity or Identity(str(default_nodename(None)), os.getpid())
