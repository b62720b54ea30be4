"""The Python SDK for Orbit: an HTTP client, a worker, and decorators for defining tasks.

    contract   messages, rules and limits, which the server shares
    client     the HTTP clients
    cli        the command `orbit`
    tasks      what Django tasks and the tasks of an `app` have in common
    worker     runs tasks
    testing    test helpers, and the in-memory server that they use
    contrib    the integrations with Django, Celery and Sentry

The other modules cannot move into these parts, because programs import them or stored data names them. A pickle in a
cache or in a Celery result backend names the module of each class, and so does a recorded error.

    app          `App` and its tasks, for programs without Django; a documented path
    errors       the exceptions of the clients; a documented path
    models       the requests and responses, which a task can return
    states       the enums in those responses
    credentials  `Credentials`, and the error for an unknown queue
    encoding     JSON and text, which `models` and `credentials` are built on; pickled credentials name its `Secret`
    picklable    the function that unpickles the SDK's exceptions

Throughout the SDK, a *node* is a server, a *plan* is a schedule, a *handler* is a task's function, and a larger
priority value is more urgent. A *namespace* has a tenant's queues. Its *policy* is STRICT, under which a higher
priority always goes first, or AGED, under which it only gives a task a head start. A *replay* submits an unsuccessful
task again, as a new task.
"""

from typing import TYPE_CHECKING

from orbit_sdk.contract.version import VERSION as __version__
lazy from orbit_sdk.app import App, Config, Priority, QueueConfig, TaskHandle, chain, chord, group
lazy from orbit_sdk.client.asynchronous import AsyncOrbitClient
lazy from orbit_sdk.client.blocking import OrbitClient
lazy from orbit_sdk.credentials import Credentials
lazy from orbit_sdk.errors import (
    AlreadyExists,
    ApiError,
    ApplicationFull,
    BatchItemError,
    ConfigError,
    Conflict,
    ConnectionLost,
    Exhausted,
    FailedPrecondition,
    IdempotencyConflict,
    Internal,
    InvalidArgument,
    InvalidRequest,
    MethodNotAllowed,
    NotFound,
    OrbitError,
    OutcomeUnknown,
    PayloadTooLarge,
    PermissionDenied,
    QueueFull,
    QuotaExceeded,
    RateLimited,
    RevisionConflict,
    Unauthenticated,
    Unavailable,
    UnsupportedMediaType,
    UnverifiableResponse,
    UpstreamFailed,
    WaitTimeout,
)
lazy from orbit_sdk.models.batches import BatchItem, BatchItemResult, BatchResult
lazy from orbit_sdk.models.cancellations import CancelResult
lazy from orbit_sdk.models.children import ChildCounts
lazy from orbit_sdk.models.debounce import Debounce
lazy from orbit_sdk.models.events import AttemptLog, Event, EventPage
lazy from orbit_sdk.models.halts import HaltedSequence
lazy from orbit_sdk.models.operations import Operation, OperationEvent, Reconciliation
lazy from orbit_sdk.models.plans import Firing, Plan, PlanSync, PlanVersion
lazy from orbit_sdk.models.queues import ConnectedWorker, Queue, QueueDepth, QueueKey, QueueStats, StartRate
lazy from orbit_sdk.models.run_now import RunNowResult
lazy from orbit_sdk.models.tasks import (
    Accepted,
    Attempt,
    LateReport,
    Receipt,
    RetryPolicy,
    Step,
    SubmitTask,
    Task,
    TaskError,
    TaskSummary,
    Waiting,
)
lazy from orbit_sdk.models.unknown import ReconcileResult, SkippedTask, UnknownTask
lazy from orbit_sdk.models.waits import WaitingFor
lazy from orbit_sdk.states import (
    BatchStatus,
    Decision,
    EventType,
    OperationDecision,
    OperationState,
    Policy,
    RetryMode,
    RetryPriority,
    TaskState,
)
lazy from orbit_sdk.tasks.schedule_option import Schedule
lazy from orbit_sdk.worker import (
    Cancelled,
    ChildFailed,
    Context,
    Done,
    DuplicateStep,
    Fail,
    NotDone,
    Retry,
    Snooze,
    TaskLogHandler,
    Unknown,
    Worker,
    WorkerRefused,
    WorkerStuck,
)

if TYPE_CHECKING:
    from orbit_sdk.worker.handling.async_types import AsyncContext
else:
    lazy from orbit_sdk.worker.handling.context import Context as AsyncContext

__all__ = ["App", "Config", "Priority", "QueueConfig", "TaskHandle", "__version__", "chain", "chord", "group"]

# Clients and requests
__all__ += ["AsyncOrbitClient", "BatchItem", "Credentials", "Debounce", "OrbitClient", "RetryPolicy", "StartRate"]
__all__ += ["Schedule", "SubmitTask"]

# Responses
__all__ += ["CancelResult", "ReconcileResult", "RunNowResult", "SkippedTask", "UnknownTask"]
__all__ += ["Accepted", "AttemptLog", "BatchItemError", "BatchItemResult", "BatchResult", "Event", "EventPage"]
__all__ += ["Attempt", "ChildCounts", "HaltedSequence", "LateReport", "OperationEvent", "QueueDepth", "WaitingFor"]
__all__ += ["ConnectedWorker", "Firing", "Operation", "Plan", "PlanSync", "PlanVersion"]
__all__ += ["Queue", "QueueKey", "QueueStats", "Receipt", "Reconciliation", "Step"]
__all__ += ["Task", "TaskError", "TaskSummary", "Waiting"]
__all__ += ["BatchStatus", "Decision", "EventType", "OperationDecision", "OperationState", "Policy", "RetryMode"]
__all__ += ["RetryPriority", "TaskState"]

# Client errors
__all__ += ["AlreadyExists", "ApiError", "ApplicationFull", "ConfigError", "Conflict", "ConnectionLost", "Exhausted"]
__all__ += ["FailedPrecondition", "IdempotencyConflict", "Internal", "InvalidArgument", "InvalidRequest"]
__all__ += ["MethodNotAllowed", "NotFound", "OrbitError", "OutcomeUnknown", "PayloadTooLarge", "PermissionDenied"]
__all__ += ["QueueFull", "QuotaExceeded", "RateLimited", "RevisionConflict", "Unauthenticated", "Unavailable"]
__all__ += ["UnsupportedMediaType", "UnverifiableResponse", "UpstreamFailed", "WaitTimeout"]

# Workers and the handler API
__all__ += ["Cancelled", "ChildFailed", "Context", "DuplicateStep", "Fail", "Retry", "TaskLogHandler", "Unknown"]
__all__ += ["AsyncContext", "Done", "NotDone", "Snooze", "Worker", "WorkerRefused", "WorkerStuck"]
