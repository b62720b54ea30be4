"""The worker: runs tasks that Orbit granted, and reports their outcomes."""

from orbit_sdk.worker.handling.context import Context, OfferedTask
from orbit_sdk.worker.handling.logs import TaskLogHandler
from orbit_sdk.worker.handling.reconciling import Done, NotDone
from orbit_sdk.worker.outcomes import Cancelled, ChildFailed, DuplicateStep, Fail, HandlerExit, Retry, Unknown
from orbit_sdk.worker.runtime import WorkerRefused
from orbit_sdk.worker.stuck import WorkerStuck
from orbit_sdk.worker.worker import Worker

__all__ = ["Context", "Done", "NotDone", "OfferedTask", "TaskLogHandler", "Worker", "WorkerRefused", "WorkerStuck"]
__all__ += ["Cancelled", "ChildFailed", "DuplicateStep", "Fail", "HandlerExit", "Retry", "Unknown"]
