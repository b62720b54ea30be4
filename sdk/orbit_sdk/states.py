"""Enums of states, events and other constants of the API."""

from enum import StrEnum

from orbit_sdk.contract import limits
from orbit_sdk.contract.states import EventType as EventType
from orbit_sdk.contract.states import Policy as Policy
from orbit_sdk.contract.states import RetryMode as RetryMode
from orbit_sdk.contract.states import RetryPriority as RetryPriority
from orbit_sdk.contract.states import TaskState as TaskState

ENDS = frozenset({TaskState.SUCCEEDED, TaskState.FAILED, TaskState.CANCELED, TaskState.EXPIRED})  # the final states


PRIORITY_RANGES = {
    Policy.AGED: (limits.AGED_PRIORITY_MIN, limits.AGED_PRIORITY_MAX),
    Policy.STRICT: (limits.STRICT_PRIORITY_MIN, limits.STRICT_PRIORITY_MAX),
}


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
