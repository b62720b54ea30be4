"""The states, events and modes that the server stores and the SDK reports."""

from enum import EnumType, StrEnum


class _WordsType(EnumType):
    @property
    def values(cls) -> list[str]:
        return list(cls.__members__)  # Each name is its own value.

    @property
    def choices(cls) -> list[tuple[str, str]]:
        return [(value, _label(value)) for value in cls.values]


class Words(StrEnum, metaclass=_WordsType):
    """Has `values`, `choices` and `label`, like Django's `TextChoices`."""

    @property
    def label(self) -> str:
        return _label(self)


def _label(word: str) -> str:
    return word.replace("_", " ").title()


class TaskState(Words):
    SCHEDULED = "SCHEDULED"  # waits for a time or an event before it can be claimed
    READY = "READY"  # due, and waits for a worker
    RESERVED = "RESERVED"  # claimed for a worker, but not started
    RUNNING = "RUNNING"
    UNKNOWN = "UNKNOWN"  # not final: an operator must reconcile the outcome
    SUCCEEDED = "SUCCEEDED"
    FAILED = "FAILED"
    CANCELED = "CANCELED"
    EXPIRED = "EXPIRED"


class AttemptState(Words):
    """An attempt is a start; a reservation that never started leaves no attempt."""

    RUNNING = "RUNNING"
    SUCCEEDED = "SUCCEEDED"
    FAILED = "FAILED"
    CANCELED = "CANCELED"
    LOST = "LOST"  # its lease ended without a report
    UNKNOWN = "UNKNOWN"  # its worker reported that the outcome is unknown
    WAITING = "WAITING"  # suspended until a time, a signal or the end of its children


class EventType(Words):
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


class Policy(Words):
    """How priorities order the tasks of a namespace."""

    AGED = "AGED"  # A higher priority is a head start, so a task that has waited long enough still goes first.
    STRICT = "STRICT"  # A higher priority always goes first.


class RetryMode(Words):
    """When Orbit may run a task again by itself."""

    NEVER = "NEVER"
    SAFE = "SAFE"  # after a failure or a lost worker, because the task is safe to repeat
    ON_REQUEST = "ON_REQUEST"  # only after a failure for which the task asks for a retry


class RetryPriority(Words):
    """Whether a retry keeps a task's priority or lowers it by one, under the policy STRICT."""

    KEEP = "KEEP"
    LOWER = "LOWER"
