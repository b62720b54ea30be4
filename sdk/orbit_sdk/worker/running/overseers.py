"""Lets a handler in a child set an overseer, as the Celery integration does for time limits."""

from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass

from orbit_sdk.worker.handling.context import Context
from orbit_sdk.worker.outcomes import Report

# The worker calls it several times a second, with the child's process ID. If it returns a report, the worker kills
# the child and reports that. It must be picklable.
Overseer = Callable[[Context, int], Report | None]


@dataclass(frozen=True)
class SetOverseer:
    overseer: Overseer | None


to_worker: ContextVar[Callable[[SetOverseer], None]] = ContextVar("orbit_to_worker", default=lambda message: None)


def set_overseer(overseer: Overseer | None) -> None:
    """Once this has returned, the worker disregards a report from the previous overseer."""
    to_worker.get()(SetOverseer(overseer))
