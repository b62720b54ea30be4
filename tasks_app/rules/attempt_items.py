"""Data classes for work on attempts: the items of a worker's messages, and their results.

Each item is one object that passes through all layers. The protocol parses it, the connection adds the fields that the
worker does not send, and the domain applies it and returns a `Result`. Results and details are JSON text as sent.

`Claimant` is what a claim must know about a worker, and `Starter` what a start must know.
"""

import hashlib
import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum
from typing import Final, NamedTuple

from tasks_app.contract.rulings import Report
from tasks_app.errors import OrbitError
from tasks_app.limits import STEP_PAGE_BYTES_MAX
from tasks_app.states import InquiryKind, Policy, TaskState

NO_TASK_ID: Final = ""  # the `task_id` until the connection fills it in
NO_TOKEN: Final = 0  # the `fencing_token` that the parser gives an item with a malformed attempt ID or token


class Answer(Enum):
    STARTED = "STARTED"
    LEASE_LOST = "LEASE_LOST"  # to a start: the reservation has expired, or was taken or yielded
    CANCELED = "CANCELED"
    EXPIRED = "EXPIRED"
    QUEUE_PAUSED = "QUEUE_PAUSED"
    LIMITED = "LIMITED"  # to a start: a limit has been reached since the claim; the reservation is released
    RENEWED = "RENEWED"
    RECORDED = "RECORDED"  # The step, or an answer that did not settle an inquiry, is stored.
    PAGE = "PAGE"  # to a fetch: the result has the next page of steps
    COMMITTED = "COMMITTED"  # The outcome is stored.
    ALREADY = "ALREADY"  # The item repeats a finish or a step that is already stored.
    INVALID = "INVALID"  # The item is malformed or not allowed. `Result.message` says why.
    RELEASED = "RELEASED"
    LOST = "LOST"  # to any other item: the worker no longer owns the attempt
    LOCKED = "LOCKED"  # Another transaction has locked the task. The server retries, and never sends this answer.


START_REFUSALS: Final = (Answer.LEASE_LOST, Answer.CANCELED, Answer.EXPIRED, Answer.QUEUE_PAUSED, Answer.LIMITED)
# After one of these answers to a finish, the attempt is over, so another task may start in its slot.
FREES_SLOT: Final = (Answer.COMMITTED, Answer.ALREADY, Answer.LOST)


@dataclass(slots=True)
class AttemptRef:
    """The worker sends the attempt's ID and fencing token, and its connection adds the rest."""

    task_id: str
    attempt_id: str
    fencing_token: int
    namespace_id: str
    # True in a release that must undo the attempt's start: the claim has started it, but its code never ran.
    unsent: bool = False
    # Whether `unsent` also applies to a task that is not safe to repeat. Claims start those only for some workers.
    may_be_unsafe: bool = False
    queue_scope: frozenset[str] | None = None  # the queues that the worker's credential is limited to; None for all
    steps_since: str | None = None  # in a start: the earlier attempt whose steps the worker has kept


@dataclass(frozen=True, slots=True)
class Claimant:
    application_id: str
    namespace_id: str
    policy: Policy
    session_id: str
    queue_ids: tuple[str, ...]
    handler_refs: tuple[int, ...]
    resource_keys: bool  # whether it accepts tasks with a resource key


class Declaration(NamedTuple):
    """How a worker can find out whether an interrupted attempt of a handler took effect."""

    is_atomic: bool = False
    # Set if the handler has a reconcile function: how long the attempt's external calls may take to arrive.
    reconcile_after_ms: int | None = None

    @property
    def kind(self) -> InquiryKind | None:
        if self.is_atomic:
            return InquiryKind.ATOMIC
        return None if self.reconcile_after_ms is None else InquiryKind.TASK


UNDECLARED: Final = Declaration()


@dataclass(frozen=True, slots=True)
class Starter:
    credential_id: str
    session_id: str
    worker_name: str
    supports_steps: bool = False
    reads_pages: bool = field(default=False, kw_only=True)  # of steps
    declarations: Mapping[int, Declaration] = field(default_factory=dict, compare=False)  # by `handler_ref`

    def reconciles(self, handler_ref: int) -> bool:
        """Whether the handler has a reconcile function, which makes its tasks unsafe to repeat without asking."""
        return self.declarations.get(handler_ref, UNDECLARED).kind is InquiryKind.TASK


@dataclass(slots=True)
class Item:
    """One item of a worker's message. An item with a `fault` is answered INVALID and never reaches the domain."""

    ref: AttemptRef
    fault: OrbitError | None = field(default=None, kw_only=True)

    @property
    def attempt_id(self) -> str:
        return self.ref.attempt_id

    @property
    def attempts(self) -> tuple[AttemptRef, ...]:
        return (self.ref,)


@dataclass(slots=True)
class StartItem(Item):
    starter: Starter
    page_bytes: int = STEP_PAGE_BYTES_MAX  # its share of the reply, for the first page of its steps


@dataclass(slots=True)
class FetchItem(Item):
    cursor: str


@dataclass(slots=True)
class ReleaseItem(Item):
    """Gives back a task that has not run."""


@dataclass(slots=True)
class RenewItem(Item):
    percent: int | None = None
    message: str | None = None
    with_event: bool = True  # Whether progress also writes an event. False while the tenant overloads the server.
    progress_fault: str | None = None  # why the progress was dropped; the lease is renewed all the same


class StepEvent(Enum):
    BEGUN = "BEGUN"  # it must not run twice, and begins once this is recorded
    DONE = "DONE"
    UNDONE = "UNDONE"  # it certainly had no effect


@dataclass(slots=True)
class StepItem(Item):
    name: str
    event: StepEvent
    result: str | None = None
    reconcile_after_ms: int | None = None  # only with BEGUN: asks for an inquiry if the step is left open
    reconcile_call: str | None = None  # JSON text as sent, for the worker that answers the inquiry
    wait_kind: str | None = None  # only with DONE: the result is the deadline of this `WaitKind`
    reads_pages: bool = False  # whether its worker does, which decides the limits
    is_atomic: bool = False  # only with DONE: the step has committed a transaction


@dataclass(frozen=True, slots=True)
class RecordedStep:
    name: str
    is_open: bool
    result: str | None
    wait_kind: str | None = None
    # These two are only in pages.
    number: int | None = None
    is_undone: bool = False


@dataclass(frozen=True, slots=True)
class Wait:
    """The task continues after whichever comes first."""

    until: int | None = None
    signals: tuple[str, ...] = ()
    children: bool = False


class Hold(Enum):
    """Whose tasks a snooze keeps from starting."""

    QUEUE = "queue"
    FAIRNESS_KEY = "fairness_key"


@dataclass(frozen=True, slots=True)
class Snooze:
    """A task's request to run again later, because its attempt has had no effect."""

    after_ms: int
    hold: Hold | None = None


@dataclass(frozen=True, slots=True)
class ErrorReport:
    code: str
    message: str
    details: str | None = None


@dataclass(slots=True)
class FinishItem(Item):
    outcome: Report
    result: str | None = None
    error: ErrorReport | None = None
    retryable: bool = True
    retry_after_ms: int | None = None
    wait: Wait | None = None  # The outcome WAITING has either this or `snooze`.
    next: AttemptRef | None = None  # a reserved task that the worker wants to start in this attempt's slot
    starter: Starter | None = None  # set if the reserved task `next` is to start in the same transaction
    connection_id: str = ""  # the connection whose slot this frees; a claim in the same transaction may refill it
    # Under the mode ON_REQUEST, the task is retried only if this is set. `digest` omits it, because stored digests do.
    retry_requested: bool = False
    # If the task is in a sequence, its queue. The finish may make the next task ready, so a claim should look there.
    successor_queue_id: str = ""
    # With `wait`: the task is due, but the worker cannot run it yet, for example because of a Celery rate limit.
    postponed: bool = False
    snooze: Snooze | None = None
    has_undone: bool = False  # only with CANCELED: the task has undone its work

    @property
    def attempts(self) -> tuple[AttemptRef, ...]:
        return (self.ref,) if self.next is None or self.starter is None else (self.ref, self.next)

    @property
    def next_start(self) -> StartItem | None:
        return None if self.next is None or self.starter is None else StartItem(self.next, self.starter)

    def digest(self) -> bytes:
        """Identifies a report that a worker sends again because it has missed the answer.

        The attempt's row stores the hash, so later releases must compute it in the same way.
        """
        error: tuple[str | None, ...] = (None, None, None)
        # The error of a wait is omitted, because stored digests omit it.
        if self.error is not None and self.wait is None:
            error = (self.error.code, self.error.message, self.error.details)
        content: list[object] = [f"finish {self.outcome}", self.result, *error, self.retryable, self.retry_after_ms]
        if self.wait is not None:
            content += [self.wait.until, self.wait.children, *self.wait.signals]
        if self.snooze is not None:
            content += [self.snooze.after_ms, self.snooze.hold and self.snooze.hold.value]
        return hashlib.sha256(json.dumps(content).encode()).digest()

    def error_json(self) -> str | None:
        return None if self.error is None else error_json(self.error.code, self.error.message, self.error.details)


def error_json(code: str, message: str, details: str | None = None, *, cause: str | None = None) -> str:
    """`details` and `cause` (another error) are JSON text, embedded verbatim."""
    text = json.dumps({"code": code, "message": message}, ensure_ascii=False)
    for name, raw in (("details", details), ("cause", cause)):
        if raw is not None:
            text = f'{text[:-1]}, "{name}": {raw}}}'
    return text


@dataclass(frozen=True, slots=True)
class Result:
    attempt_id: str
    answer: Answer
    lease_until: int | None = None
    cancel_requested: bool = False
    state: TaskState | None = None
    revision: int | None = None
    message: str | None = None  # why the item is INVALID, or why the progress of a renewal was dropped
    code: str = "INVALID_ARGUMENT"  # the error code that goes with `message`
    steps: tuple[RecordedStep, ...] = ()  # with PAGE, and with STARTED for a worker that supports steps
    steps_cursor: str | None = None  # set if another page follows
    has_only_changes: bool = False  # whether the pages leave out what the worker has kept
    next: Result | None = None  # the answer to the start of a finish's `next`
    # Only with LOST to a renewal: the worker may keep running this Celery task, as no retry or replay replaces it.
    may_continue: bool = False
