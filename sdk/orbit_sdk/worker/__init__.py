"""The worker: runs tasks that Orbit granted, and reports their outcomes.

Each entry imports only those below it.

    supervision/   starts, checks and replaces worker processes
    worker.py      `Worker`, the public class
    runtime.py     joins the parts below in one event loop; start reading here
    stopping/      decides when to stop, drains, and exits
    receiving.py   pauses the intake, starts handlers, and collects their outcomes
    connecting.py  opens the WebSocket, and keeps it open
    running/       runs handlers in threads, coroutines and child processes
    session/       the protocol, as a state machine without I/O
    handling/      registers handlers, and defines their `ctx`
    workflows/     steps, waits, child tasks and reconciling
    databases/     keeps the connections of a Django project usable
    outcomes.py    turns a result or an exception into a report
    reporting/     log events, JSON output and liveness; masks sensitive arguments
    internals/     the private names of other libraries
    project_parts.py  reaches the Django integration without importing it

These packages share some terms:

- A replay's *original* is the task that it repeats.
- The worker *announces* its queues and handlers in `hello`, the first message of a connection, and the server accepts
  them with `welcome`.
- A *report* is an attempt's outcome, as the worker sends it in a `finish` message.
- A worker that *drains* takes no more tasks, and finishes its attempts. A task with steps then *hands back*: it ends
  its attempt before its next step, for another worker to continue.
- *Observers* are the log handlers, tracing and Django signal receivers that run after a handler. An attempt *lingers*
  if its outcome was reported while they or its cleanup still block.
- A handler is *stuck* if it keeps running well after its attempt has lost its lease or timed out.
- An attempt of a Celery task that is not safe to repeat is *awaited*: even after a lost lease, the task's next run
  waits for its end. With `outlives_lease`, it also keeps its slot and is not killed.

Times come from `elapsed()`, a monotonic clock.
"""

lazy from orbit_sdk.worker.handling.context import Context, OfferedTask
lazy from orbit_sdk.worker.handling.logs import TaskLogHandler
lazy from orbit_sdk.worker.outcomes import (
    Cancelled,
    ChildFailed,
    DuplicateStep,
    Fail,
    HandlerExit,
    Retry,
    Snooze,
    Unknown,
)
lazy from orbit_sdk.worker.running.stuck import WorkerStuck
lazy from orbit_sdk.worker.runtime import WorkerRefused
lazy from orbit_sdk.worker.worker import Worker
lazy from orbit_sdk.worker.workflows.reconciling import Done, NotDone

__all__ = ["Context", "Done", "NotDone", "OfferedTask", "TaskLogHandler", "Worker", "WorkerRefused", "WorkerStuck"]
__all__ += ["Cancelled", "ChildFailed", "DuplicateStep", "Fail", "HandlerExit", "Retry", "Snooze", "Unknown"]
