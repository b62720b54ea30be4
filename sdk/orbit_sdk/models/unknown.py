"""UNKNOWN tasks with their incidents, and the result of reconciling many of them."""

from dataclasses import dataclass
from datetime import datetime

from orbit_sdk.encoding.names import Id
from orbit_sdk.encoding.typed_json import Model, RawModel


@dataclass(frozen=True)
class UnknownTask(RawModel):
    """An item of `list_unknown_tasks()`."""

    task_id: Id
    revision: str
    queue_id: Id
    handler: str
    incident_id: Id
    cause: str  #: WORKER_LOST, TIMEOUT, REPORTED, RESTORED or BEFORE_BACKUP
    since: datetime
    has_open_step: bool
    needs_operator: bool  #: False while Orbit is still finding out the outcome itself
    worker_name: str | None = None


@dataclass(frozen=True)
class SkippedTask(Model):
    """A task that `reconcile_tasks()` left unchanged, with the error code that says why."""

    task_id: Id
    code: str
    message: str


@dataclass(frozen=True)
class ReconcileResult(Model):
    """What `reconcile_tasks()` did. Every task is either resolved or skipped."""

    resolved: tuple[Id, ...]
    skipped: tuple[SkippedTask, ...]
