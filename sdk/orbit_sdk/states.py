"""Enums of states, events and other constants of the API; a test compares them with the server's."""

from enum import StrEnum

from orbit_sdk.contract import limits


class TaskState(StrEnum):
    SCHEDULED = "SCHEDULED"  # waits for a time or an event before it can be claimed
    READY = "READY"  # due, and waits for a worker
    RESERVED = "RESERVED"  # claimed for a worker, but not started
    RUNNING = "RUNNING"
    UNKNOWN = "UNKNOWN"  # not final: an operator must reconcile the outcome
    SUCCEEDED = "SUCCEEDED"
    FAILED = "FAILED"
    CANCELED = "CANCELED"
    EXPIRED = "EXPIRED"


ENDS = frozenset({TaskState.SUCCEEDED, TaskState.FAILED, TaskState.CANCELED, TaskState.EXPIRED})  # the final states


class EventType(StrEnum):
    ACCEPTED = "ACCEPTED"
    STARTED = "STARTED"
    PROGRESS = "PROGRESS"
    YIELDED = "YIELDED"  # A reservation was given up for a more urgent task.
    RETRY_SCHEDULED = "RETRY_SCHEDULED"
    CANCEL_REQUESTED = "CANCEL_REQUESTED"
    SUCCEEDED = "SUCCEEDED"
    FAILED = "FAILED"
    CANCELED = "CANCELED"
    EXPIRED = "EXPIRED"
    UNKNOWN = "UNKNOWN"
    RECONCILED = "RECONCILED"
    REPLAYED = "REPLAYED"
    DISMISSED = "DISMISSED"  # An operator removed the failed task from the dead letters.
    STEP_BEGUN = "STEP_BEGUN"
    STEP_DONE = "STEP_DONE"
    STEP_UNDONE = "STEP_UNDONE"
    SIGNALED = "SIGNALED"
    WAITING = "WAITING"


class Policy(StrEnum):
    """How priorities order the tasks of a namespace."""

    AGED = "AGED"  # A higher priority is a head start, so a task that has waited long enough still goes first.
    STRICT = "STRICT"  # A higher priority always goes first.


PRIORITY_RANGES = {
    Policy.AGED: (limits.AGED_PRIORITY_MIN, limits.AGED_PRIORITY_MAX),
    Policy.STRICT: (limits.STRICT_PRIORITY_MIN, limits.STRICT_PRIORITY_MAX),
}


class RetryMode(StrEnum):
    """When Orbit may run a task again by itself."""

    NEVER = "NEVER"
    SAFE = "SAFE"  # after a failure or a lost worker, because the task is safe to repeat
    ON_REQUEST = "ON_REQUEST"  # only after a failure for which the task asks for a retry


class RetryPriority(StrEnum):
    """Whether a retry keeps a task's priority or lowers it by one, under the policy STRICT."""

    KEEP = "KEEP"
    LOWER = "LOWER"


class BatchStatus(StrEnum):
    """The outcome of one item in a batch."""

    ACCEPTED = "ACCEPTED"  # committed; or the original receipt of this key
    REJECTED = "REJECTED"  # refused; this request added nothing
    UNKNOWN = "UNKNOWN"  # may have been committed; retry with the same key and content
    NOT_ATTEMPTED = "NOT_ATTEMPTED"  # not processed; retry with the same key and content


class Decision(StrEnum):
    """How an operator settles an UNKNOWN task."""

    SUCCEEDED = "SUCCEEDED"
    FAILED = "FAILED"
    RETRY = "RETRY"
    CONTINUE = "CONTINUE"  # the open step did happen: the task resumes after it


class OperationState(StrEnum):
    """The state of an operation intent, which tracks a resource in another system (docs/lifecycle)."""

    RESERVED = "RESERVED"
    SUBMITTING = "SUBMITTING"
    SUBMITTED = "SUBMITTED"
    UNKNOWN = "UNKNOWN"
    DELETE_PENDING = "DELETE_PENDING"
    DELETED = "DELETED"


class OperationDecision(StrEnum):
    """How an operator settles an operation intent."""

    SUBMITTED = "SUBMITTED"
    NOT_SUBMITTED = "NOT_SUBMITTED"
    LOOKUP = "LOOKUP"
    DELETED = "DELETED"
    REASSIGN = "REASSIGN"
