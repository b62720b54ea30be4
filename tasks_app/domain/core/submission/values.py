"""The values that the steps of a submission take, return and raise."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import NamedTuple

from tasks_app.contract.outbox.rows import Position
from tasks_app.databases.transactions import Tx
from tasks_app.domain.audit import Actor
from tasks_app.domain.cancels.standing_cancels import StandingCancel
from tasks_app.domain.queries.reads import TaskView
from tasks_app.errors import OrbitError
from tasks_app.models import Operation
from tasks_app.rules.submission_request import SubmitRequest
from tasks_app.states import Action


class IfHeld(Enum):
    """What a submission does if its unique key is held."""

    JOIN = auto()
    REFUSE = auto()
    # It adds its task and takes the key. This is for a task that had the key before a restore erased that task.
    TAKE_OVER = auto()


@dataclass(frozen=True, slots=True)
class Submission:
    """A request for one task. To share a transaction, submissions need one `operation` and no `before_insert` hook."""

    key: str
    request: SubmitRequest
    digest: bytes
    actor: Actor | None = None  # for the audit entry; None: the credential
    reason: str | None = None
    operation: Operation = Operation.TASK_SUBMIT  # Each operation has its own idempotency keys.
    action: Action = Action.TASKS_SUBMIT  # the permission that the caller needs
    # For a replay: the original's tags. They include inherited ones, so they can exceed the limit of `request`.
    replayed_tags: tuple[str, ...] = ()
    replayed_from: str | None = None
    replayed_parent_id: str | None = None  # the original's parent
    origin: str | None = None  # for a replay: the original's origin, which identifies the work (`records/origins.py`)
    plan_id: str | None = None
    traceparent: str | None = None
    enqueued_at: int | None = None  # when it was written to an outbox; its delay and deadline count from then
    position: Position | None = None  # in that outbox; it decides between debounced calls
    former_outbox: str | None = None  # the ID that outbox had before
    is_followed: bool = False  # That outbox has a newer call of its debounce group, for which its task is held.
    canceled_by: StandingCancel | None = None  # for a tombstone: the cancel that was made while it was in the outbox
    # With these hooks, a replay marks its original and a schedule records its run in the same transaction. They do not
    # run for a duplicate. `before_insert` runs during admission, and refuses the submission if it raises.
    before_insert: Callable[[Tx, TaskView], None] | None = None
    after_insert: Callable[[Tx, TaskView], None] | None = None
    handler_ref: int | None = None  # overrides the handler's ref, for a replay that inherits recorded steps
    restored_at: int = 0  # the time of the recovery that marks the task, or 0
    recovered_id: str | None = None  # the id of a task that a restore has erased; no quota refuses such a task
    if_held: IfHeld = IfHeld.JOIN
    from_acceptance: bool = False  # Its delay and deadline count from acceptance, despite `enqueued_at`.
    resumes_sequence: bool = False  # It replays the dead letter that halts its sequence.
    uses_sequence_room: bool = False  # It fits its quota only with its sequence room.
    # Set in a batch if an earlier item of its sequence was refused. Unless it is a duplicate, it gets this error.
    earlier_refusal: OrbitError | None = None

    @property
    def ignores_quotas(self) -> bool:
        """Whether it is accepted into a full queue.

        A replay that resumes a sequence must be, because the tasks that wait behind it may be what fills the queue.
        """
        return self.recovered_id is not None or self.resumes_sequence or self.uses_sequence_room

    def precedes(self, other: Position | None) -> bool:
        """Whether it was written to the same outbox before the call at that position."""
        return self.position is not None and self.position.precedes(other, former_outbox=self.former_outbox)

    @property
    def periods_start_at(self) -> int | None:
        """The time from which its delay and deadline count, or None if they count from its acceptance."""
        return None if self.from_acceptance else self.enqueued_at


@dataclass(frozen=True, slots=True)
class Receipt:
    """The response to a submit. It stays the same for as long as the idempotency key is kept."""

    task_id: str
    queue_id: str
    created_at: int
    deduplicated: bool
    revision: str = "1"  # that of a new task, as the API writes it


@dataclass(frozen=True, slots=True)
class Accepted:
    """`task` is the new task, or None if the receipt is that of an existing one."""

    receipt: Receipt
    task: TaskView | None
    canceled_by: StandingCancel | None = None  # a standing cancel, or that of its parent's tree
    has_joined: bool = False
    after_insert: Callable[[Tx, TaskView], None] | None = None  # replaces the submission's hook of that name


Outcome = Accepted | OrbitError


class Candidate(NamedTuple):
    """A submission with the result of its validation.

    The error is raised later, because a duplicate gets its receipt even if it is no longer valid.
    """

    submission: Submission
    validation_error: OrbitError | None


class NewTask(NamedTuple):
    submission: Submission
    task: TaskView
    canceled_by: StandingCancel | None = None

    @property
    def has_expired(self) -> bool:
        """Whether its deadline passed in an outbox.

        A task that a restore has erased never counts as expired, because it may have run in time.
        """
        deadline_at = self.task.deadline_at
        return deadline_at is not None and deadline_at <= self.task.created_at and self.submission.recovered_id is None


class BatchHooks(NamedTuple):
    """Like the hooks of a `Submission`, but each runs once in a transaction, with all of its new tasks.

    `before_insert` runs after admission. If it refuses, only the first submission is tried again.
    """

    before_insert: Callable[[Tx, Sequence[NewTask]], None]
    after_insert: Callable[[Tx, Sequence[NewTask]], None]


class KeyTaken(Exception):
    """A concurrent request committed the same idempotency key or debounce key first. The transaction is repeated."""
