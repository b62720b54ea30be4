"""Enums of states, events and other constants of the API; a test compares them with the server's."""

from enum import StrEnum

from orbit_sdk import limits


class TaskState(StrEnum):
    SCHEDULED = "SCHEDULED"
    READY = "READY"
    RESERVED = "RESERVED"
    RUNNING = "RUNNING"
    UNKNOWN = "UNKNOWN"  # not final: an operator must reconcile the outcome
    SUCCEEDED = "SUCCEEDED"
    FAILED = "FAILED"
    CANCELED = "CANCELED"
    EXPIRED = "EXPIRED"


ENDS = frozenset({TaskState.SUCCEEDED, TaskState.FAILED, TaskState.CANCELED, TaskState.EXPIRED})


class EventType(StrEnum):
    ACCEPTED = "ACCEPTED"
    STARTED = "STARTED"
    PROGRESS = "PROGRESS"
    YIELDED = "YIELDED"
    RETRY_SCHEDULED = "RETRY_SCHEDULED"
    CANCEL_REQUESTED = "CANCEL_REQUESTED"
    SUCCEEDED = "SUCCEEDED"
    FAILED = "FAILED"
    CANCELED = "CANCELED"
    EXPIRED = "EXPIRED"
    UNKNOWN = "UNKNOWN"
    RECONCILED = "RECONCILED"
    REPLAYED = "REPLAYED"
    DISMISSED = "DISMISSED"
    STEP_BEGUN = "STEP_BEGUN"
    STEP_DONE = "STEP_DONE"
    STEP_UNDONE = "STEP_UNDONE"
    SIGNALED = "SIGNALED"
    WAITING = "WAITING"


class Policy(StrEnum):
    AGED = "AGED"
    STRICT = "STRICT"


PRIORITY_RANGES = {
    Policy.AGED: (limits.AGED_PRIORITY_MIN, limits.AGED_PRIORITY_MAX),
    Policy.STRICT: (limits.STRICT_PRIORITY_MIN, limits.STRICT_PRIORITY_MAX),
}


class RetryMode(StrEnum):
    NEVER = "NEVER"
    SAFE = "SAFE"
    ON_REQUEST = "ON_REQUEST"


class RetryPriority(StrEnum):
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
