"""Says which Celery worker this process belongs to. A child has the identity of its worker."""

import os
from dataclasses import dataclass

from celery import Celery
from celery.utils.nodenames import default_nodename


@dataclass(frozen=True)
class Identity:
    hostname: str  # the node name, as `celery worker -n` sets it
    pid: int
    time_limit: float | None = None  # Both apply to the tasks that have none.
    soft_time_limit: float | None = None
    has_celery_defaults: bool = False  # Its command is `celery worker`. See docs/reference/celery-worker.md.

    @property
    def name(self) -> str:
        return f"{self.hostname}:{self.pid}"


@dataclass
class _ThisProcess:
    identity: Identity | None = None
    app: Celery | None = None  # the one that `celery --app` names


this_process = _ThisProcess()


def this_worker() -> Identity:
    """A process that runs tasks without a worker, such as a test, has Celery's default name."""
    return this_process.identity or Identity(str(default_nodename(None)), os.getpid())
