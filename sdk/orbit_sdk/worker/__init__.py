"""The worker: runs tasks that Orbit granted, and reports their outcomes.

Each entry imports only those below it.

    supervision/  starts, checks and replaces worker processes
    worker.py     `Worker`, the public class
    runtime.py    joins the parts below in one event loop; start reading here
    stopping/     decides when to stop, drains, and exits
    receiving/    pauses the intake, starts handlers, and collects their outcomes
    connecting/   opens the WebSocket, and keeps it open
    running/      runs handlers in threads, coroutines and child processes
    session/      the protocol, as a state machine without I/O: asks for tasks, and sends their results
    handling/     registers handlers, and defines their `ctx`
    workflows/    steps, waits, child tasks and reconciling
    databases/    keeps the connections of a Django project usable
    outcomes.py   turns a result or an exception into a report for Orbit
    reporting/    log events, JSON output and liveness; masks sensitive arguments
"""

from typing import TYPE_CHECKING

from orbit_sdk.lazy import lazy_exports

if TYPE_CHECKING:
    from orbit_sdk.worker.handling.context import Context, OfferedTask
    from orbit_sdk.worker.handling.logs import TaskLogHandler
    from orbit_sdk.worker.outcomes import (
        Cancelled,
        ChildFailed,
        DuplicateStep,
        Fail,
        HandlerExit,
        Retry,
        Snooze,
        Unknown,
    )
    from orbit_sdk.worker.running.stuck import WorkerStuck
    from orbit_sdk.worker.runtime import WorkerRefused
    from orbit_sdk.worker.worker import Worker
    from orbit_sdk.worker.workflows.reconciling import Done, NotDone
else:
    _FOR_HANDLERS = ("outcomes", "workflows.reconciling", "handling.context", "handling.logs")
    __getattr__ = lazy_exports(__name__, (*_FOR_HANDLERS, "running.stuck", "runtime", "worker"))

__all__ = ["Context", "Done", "NotDone", "OfferedTask", "TaskLogHandler", "Worker", "WorkerRefused", "WorkerStuck"]
__all__ += ["Cancelled", "ChildFailed", "DuplicateStep", "Fail", "HandlerExit", "Retry", "Snooze", "Unknown"]
