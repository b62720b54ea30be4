"""States of a task, their groups, and the table of allowed transitions. Only the ledger changes a task's state."""

from django.db import models

from tasks_app.contract.states import AttemptState as AttemptState
from tasks_app.contract.states import EventType as EventType
from tasks_app.contract.states import Policy as Policy
from tasks_app.contract.states import RetryMode as RetryMode
from tasks_app.contract.states import RetryPriority as RetryPriority
from tasks_app.contract.states import TaskState as TaskState

S = TaskState
FINAL_STATES = frozenset({S.SUCCEEDED, S.FAILED, S.CANCELED, S.EXPIRED})
UNFINISHED = frozenset(set(S) - FINAL_STATES)
WAITING = frozenset({S.SCHEDULED, S.READY})
NOT_STARTED = frozenset({S.SCHEDULED, S.READY, S.RESERVED})
LEASED = frozenset({S.RESERVED, S.RUNNING})  # These states count against concurrency limits.
HOLDS_RESOURCE_KEY = frozenset({S.RESERVED, S.RUNNING, S.UNKNOWN})
REPLAYABLE = frozenset({S.FAILED, S.EXPIRED, S.CANCELED})

TRANSITIONS: dict[TaskState, frozenset[TaskState]] = {
    S.SCHEDULED: frozenset({S.READY, S.UNKNOWN, S.CANCELED, S.EXPIRED}),
    S.READY: frozenset({S.RESERVED, S.RUNNING, S.UNKNOWN, S.CANCELED, S.EXPIRED}),
    S.RESERVED: frozenset({S.READY, S.RUNNING, S.UNKNOWN, S.CANCELED, S.EXPIRED}),
    S.RUNNING: frozenset({S.SCHEDULED, S.READY, S.UNKNOWN, S.SUCCEEDED, S.FAILED, S.CANCELED, S.EXPIRED}),
    S.UNKNOWN: frozenset({S.SUCCEEDED, S.FAILED, S.READY, S.CANCELED, S.EXPIRED}),
    S.SUCCEEDED: frozenset(),
    S.FAILED: frozenset(),
    S.CANCELED: frozenset(),
    S.EXPIRED: frozenset(),
}
assert set(TRANSITIONS) == set(S)
assert all(not TRANSITIONS[end] for end in FINAL_STATES)


class Lane(models.IntegerChoices):
    """The part of the claim index that a waiting task is in (docs/internals/decisions/dispatch.md).

    Claims take READY tasks only from OPEN and KEYED.

    A SCHEDULED task is OPEN if it was delayed on purpose, and in BACK_OFF if it was tried before.
    """

    OPEN = 0, "open"  # for a READY task: it has no resource key
    KEYED = 1, "open, with a resource key that has a free permit"
    HELD = 2, "held: its resource key has no free permit"
    YIELDED = 3, "yielded: to be seen again at `visible_at`"
    BACK_OFF = 4, "back-off: waits for its next try"


class WaitKind(models.TextChoices):
    SLEEP = "SLEEP", "Sleep"
    SIGNAL = "SIGNAL", "Signal"  # the timeout of a wait for the signal with the step's name


class StepState(models.TextChoices):
    OPEN = "OPEN", "Open"  # started, with an unknown outcome
    DONE = "DONE", "Done"
    SIGNAL = "SIGNAL", "Signal"  # DONE as well: a message to the task, recorded like a step
    UNDONE = "UNDONE", "Undone"  # had no effect; kept to detect a repeated report


class Steps(models.IntegerChoices):
    """Summarizes a task's steps in its own row, so that tasks without steps need no extra query."""

    NONE = 0, "none"
    SIGNALS = 1, "signals only"
    RECORDED = 2, "steps"
    OPEN = 3, "steps, one of them open"


class InquiryKind(models.TextChoices):
    """What a worker is asked about an UNKNOWN task."""

    TASK = "TASK"  # whether the task took effect
    STEP = "STEP"  # whether its open step did
    ATOMIC = "ATOMIC"  # whether its transaction committed
    RESTORED = "RESTORED"  # whether it ran before a restore; the first worker to take it makes it TASK or ATOMIC


class Finding(models.TextChoices):
    # A worker's answer to an inquiry: whether the work took effect. FAILED: the reconcile function raised `Fail`.
    DONE = "DONE", "done"
    NOT_DONE = "NOT_DONE", "not done"
    FAILED = "FAILED", "failed"
    UNDECIDED = "UNDECIDED", "undecided"


# These events do not increment the task's revision: they are frequent, and would make a cancel that names one conflict.
EVENTS_WITHOUT_REVISION = frozenset(
    {EventType.YIELDED, EventType.PROGRESS, EventType.SIGNALED}
    | {EventType.STEP_BEGUN, EventType.STEP_DONE, EventType.STEP_UNDONE}
)


class Action(models.TextChoices):
    # The permissions that a credential can have.
    TASKS_SUBMIT = "tasks:submit"
    TASKS_READ = "tasks:read"
    TASKS_CANCEL = "tasks:cancel"
    TASKS_RECONCILE = "tasks:reconcile"
    TASKS_REPLAY = "tasks:replay"
    TASKS_SIGNAL = "tasks:signal"
    QUEUES_READ = "queues:read"
    QUEUES_MANAGE = "queues:manage"
    PLANS_READ = "plans:read"
    PLANS_MANAGE = "plans:manage"
    OPERATIONS_READ = "operations:read"
    OPERATIONS_WRITE = "operations:write"
    WORKERS_CONNECT = "workers:connect"
    WORKERS_CONSUME = "workers:consume"
    NODES_CONNECT = "nodes:connect"
