"""Models of tasks: the submission, its receipt, and a task as the API shows it."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Annotated, Any, Literal, Self, get_args

from orbit_sdk.contract import limits
from orbit_sdk.contract.limits import TAGS_MAX
from orbit_sdk.credentials import Credentials
from orbit_sdk.encoding.names import Id, Revision, checked_integer, checked_name
from orbit_sdk.encoding.typed_json import Model, RawModel, ReadBy, read
from orbit_sdk.encoding.wire import checked_instant, without_none
from orbit_sdk.errors import ConfigError, InvalidRequest
from orbit_sdk.models import attempt_scope
from orbit_sdk.models.debounce import Debounce, read_debounce
from orbit_sdk.states import ENDS, RetryMode, TaskState

SequenceOnFailure = Literal["halt", "continue"]
_UNIQUE_CHILD = "cannot be set for a child task: submit a unique task with enqueue() or delay()"


@dataclass(frozen=True)
class RetryPolicy:
    """Controls whether and how Orbit retries a task automatically.

    `NEVER` (the default) allows one attempt. If its outcome cannot be determined, the task becomes UNKNOWN.

    `SAFE` allows up to `max_attempts` attempts, retrying after a failure or a lost worker. Omitted values use the
    server's defaults: 3 attempts, an initial backoff of 1000 ms, a factor of 2, and a maximum backoff of 60,000 ms (or
    the initial backoff, if that is larger).

    `ON_REQUEST` takes the same values, but retries only if the task raises `Retry` or an exception in `retry_on`. In
    every other case, including a lost worker, it is like `NEVER`.
    """

    mode: RetryMode = RetryMode.NEVER
    max_attempts: int | None = None
    initial_backoff_ms: int | None = None
    max_backoff_ms: int | None = None
    multiplier: int | None = None

    @classmethod
    def never(cls) -> Self:
        """Allow one attempt."""
        return cls()

    @classmethod
    def safe(
        cls,
        max_attempts: int | None = None,
        *,
        initial_backoff_ms: int | None = None,
        max_backoff_ms: int | None = None,
        multiplier: int | None = None,
    ) -> Self:
        """Retry after a failure or a lost worker."""
        return cls(RetryMode.SAFE, max_attempts, initial_backoff_ms, max_backoff_ms, multiplier)

    @classmethod
    def on_request(
        cls,
        max_attempts: int | None = None,
        *,
        initial_backoff_ms: int | None = None,
        max_backoff_ms: int | None = None,
        multiplier: int | None = None,
    ) -> Self:
        """Retry only if the task raises `Retry` or an exception in `retry_on`."""
        return cls(RetryMode.ON_REQUEST, max_attempts, initial_backoff_ms, max_backoff_ms, multiplier)

    def as_json(self) -> dict[str, Any]:
        return without_none({**self.__dict__, "mode": str(self.mode)})


@dataclass(frozen=True)
class SubmitTask[R = Any]:
    """A task to submit. `ctx.child()` returns a `SubmitTask[R]` for a task whose result has the type `R`.

    `queue` is a queue's name or ID, and `handler` names the handler that runs the task. `payload` is a JSON value of up
    to 256 KiB. `handler_version` and `payload_version` are the versions of the handler and of the payload's format.

    A larger `priority` is more urgent: 0 to 9 in AGED namespaces, −9 to 9 in STRICT ones. In a STRICT namespace, None
    uses the default from the parent task, queue or namespace.

    `available_at` (timezone-aware) or `delay_ms` sets the earliest start. `expires_in_ms` sets the overall deadline,
    counted from the call, even through an outbox. `attempt_timeout_ms` limits each attempt.

    `fairness_key` names the customer or other group for which the task runs; the keys of a queue share its slots. With
    `debounce`, only the last of several tasks with one debounce key runs. It is not allowed in a plan, or with
    `available_at` or `delay_ms`.

    While a task with the same queue, handler and `unique_key` is unfinished, Orbit returns that task and creates none.
    `unique_key` is not allowed with `debounce` or a parent.

    Tasks with the same `sequence_key` run one at a time, in the order of their acceptance. One that fails halts the
    others until it is replayed or dismissed, unless its `sequence_on_failure` is "continue" (the default is "halt").
    `sequence_key` is not allowed with `debounce`.

    `tags` are up to ten names by which you can find or cancel the task. A single string is one tag. Children and
    replays inherit them. They are not hidden on a sensitive task.

    `aliases` are the handler's former names. They only affect the details of an idempotency conflict.

    Orbit hides a `sensitive` payload, and erases it once the task can no longer run or be replayed.

    `parent_task_id` and `parent_fencing_token` identify the parent task and its attempt; `ctx.publish()` sets them.
    It sets `undo` if the child undoes the work of a canceled parent. A cancel of the parent's tree spares that child.
    It sets `committed` for a child of atomic work, which Orbit accepts even if the attempt has lost its lease.
    `restore_token` tells Orbit that the submission may repeat one from before its database was restored. It is set
    automatically in a task that runs again after a restore, and in work that the task hands to a ThreadPoolExecutor,
    but not in other threads or processes that the task starts.
    """

    queue: str
    handler: str
    payload: Any
    handler_version: str = "v1"
    payload_version: str = "v1"
    priority: int | None = None
    available_at: datetime | None = None
    delay_ms: int | None = None
    expires_in_ms: int | None = None
    attempt_timeout_ms: int | None = None
    retry: RetryPolicy | None = None
    resource_key: str | None = None
    parent_task_id: str | None = None
    parent_fencing_token: str | None = None
    fairness_key: str | None = None
    debounce: Annotated[Debounce, ReadBy(read_debounce)] | None = None
    unique_key: str | None = None
    restore_token: str | None = None  # by default that of the running task, if it may have run before a restore
    sensitive: bool = False
    tags: Annotated[Sequence[str], ReadBy(read_tags)] = ()
    sequence_key: str | None = None
    sequence_on_failure: SequenceOnFailure | None = None
    undo: bool = False
    committed: bool = False
    aliases: tuple[str, ...] = ()

    def members(self, *, place: str = "task") -> dict[str, Any]:
        """Return the fields that were given, as JSON. Raises InvalidRequest, whose field name starts with `place`."""
        self._check_combinations(place)
        self._check_sequence(place)
        for flag in ("sensitive", "undo", "committed"):
            if type(getattr(self, flag)) is not bool:
                raise InvalidRequest(f"{place}.{flag}", "must be True or False")
        moment = self.available_at
        available_at = None if moment is None else checked_instant(moment, place=f"{place}.available_at")
        retry: object = self.retry
        if not isinstance(retry, RetryPolicy | None):  # such as the bare number that `App.task` takes
            reason = f"must be a RetryPolicy, such as RetryPolicy.safe(3), not {retry!r}"
            raise InvalidRequest(f"{place}.retry", reason)
        policy = None if retry is None else retry.as_json()
        tags = None if self.tags == () else tags_json(self.tags, place=place)
        json_fields: dict[str, Any] = {
            "available_at": available_at,
            "retry": policy,
            "debounce": self._debounce_json(place),
            "tags": tags,
            "undo": self.undo or None,
            "committed": self.committed or None,
            "aliases": self.aliases or None,
        }
        if self.restore_token is None and self.parent_task_id is None:  # A child gets its parent's token from Orbit.
            json_fields["restore_token"] = attempt_scope.current().restore_token
        # The payload is added last, because it is sent even if it is None.
        set_fields = without_none({**vars(self), **json_fields, "sensitive": self.sensitive or None, "payload": None})
        return {**set_fields, "payload": self.payload}

    def _check_combinations(self, place: str) -> None:
        for name, other in limits.EXCLUSIVE_MEMBERS:
            if getattr(self, name) is not None and getattr(self, other) is not None:
                reason = _UNIQUE_CHILD if other == "parent_task_id" else f"cannot be combined with {other}"
                raise InvalidRequest(f"{place}.{name}", reason)

    def _check_sequence(self, place: str) -> None:
        if self.sequence_on_failure not in (None, *get_args(SequenceOnFailure)):
            reason = f'must be "halt" or "continue", not {self.sequence_on_failure!r}'
            raise InvalidRequest(f"{place}.sequence_on_failure", reason)
        if self.sequence_key is None and self.sequence_on_failure is not None:
            raise InvalidRequest(f"{place}.sequence_on_failure", "needs sequence_key")

    def _debounce_json(self, place: str) -> dict[str, Any] | None:
        debounce: object = self.debounce
        if debounce is None:
            return None
        if not isinstance(debounce, Debounce):
            raise InvalidRequest(f"{place}.debounce", f"must be a Debounce(key, wait), not {debounce!r}")
        return debounce.as_json(place=f"{place}.debounce")

    def as_json(self, credentials: Credentials, *, place: str = "task") -> dict[str, Any]:
        """Return the request body. Raises InvalidRequest for an invalid field or an unknown queue."""
        document = self.members(place=place)
        if self.available_at is not None and self.delay_ms is not None:
            raise InvalidRequest(f"{place}.delay_ms", "cannot be combined with available_at")
        if (self.parent_task_id is None) != (self.parent_fencing_token is None):
            raise InvalidRequest(f"{place}.parent_task_id", "and parent_fencing_token must be set together")
        for name in ("priority", "delay_ms", "expires_in_ms", "attempt_timeout_ms"):
            if type(document.get(name, 0)) is not int:
                raise InvalidRequest(f"{place}.{name}", "must be an integer")
        return {"queue_id": credentials.queue_id(document.pop("queue", None), place=f"{place}.queue"), **document}


@dataclass(frozen=True)
class Receipt(Model):
    """Proof that Orbit accepted a task. Resubmitting with the same key returns the original receipt."""

    task_id: Id
    queue_id: Id
    revision: Revision
    created_at: datetime
    deduplicated: bool


@dataclass(frozen=True)
class TaskError(Model):
    """A task's error. For an error set by Orbit, such as STEP_UNKNOWN, `cause` is the error the worker reported."""

    code: str
    message: str
    details: Any = None  # left out in lists
    cause: TaskError | None = None


@dataclass(frozen=True)
class LateReport(Model):
    """A worker's report that arrived after its attempt had ended. It did not change the task."""

    outcome: str
    received_at: datetime
    result: Any = None
    error: TaskError | None = None


@dataclass(frozen=True)
class Attempt(RawModel):
    """One start of a task. `state` is RUNNING, the outcome that the worker reported, or LOST."""

    attempt_id: Id
    attempt: int
    state: str
    worker_name: str
    started_at: datetime
    finished_at: datetime | None = None
    error: TaskError | None = None
    late_report: LateReport | None = None
    still_running: bool = False  # Its lease has expired, but its worker still reports it as running.
    snoozed_until: datetime | None = None


@dataclass(frozen=True)
class Waiting(Model):
    """The first reason why a waiting task does not start, with details."""

    reason: str
    detail: Any = None


@dataclass(frozen=True)
class Step(Model):
    """A recorded step. `state` is DONE, or OPEN if the step started and its outcome is not known."""

    name: str
    state: str
    attempt: int
    result: Any = None
    begun_at: datetime | None = None
    done_at: datetime | None = None
    decided_by: str | None = None


@dataclass(frozen=True)
class TaskSummary(RawModel):
    """A task as it appears in lists. A larger `priority` is more urgent; it is 0 if an AGED namespace omits it.

    `losses` counts the attempts that lost their worker, and `yields` the times that the task yielded to a more urgent
    one. `raw` is the API's JSON object.
    """

    task_id: Id
    queue_id: Id
    handler: str
    handler_version: str
    payload_version: str
    state: TaskState
    revision: Revision
    attempts: int
    max_attempts: int
    available_at: datetime
    created_at: datetime
    updated_at: datetime
    priority: int = 0
    losses: int = 0
    yields: int = 0
    deadline_at: datetime | None = None
    finished_at: datetime | None = None
    attempt_timeout_ms: int | None = None
    resource_key: str | None = None
    error: TaskError | None = None
    cancel_requested: bool = False
    replayed_from: Id | None = None
    replayed_as: Id | None = None
    plan_id: Id | None = None
    parent_task_id: Id | None = None
    # Keyword-only, so that the fields of `Task` keep their positions.
    fairness_key: str | None = field(default=None, kw_only=True)
    superseded_by: Id | None = field(default=None, kw_only=True)  # the debounced task that replaced this one
    unique_key: str | None = field(default=None, kw_only=True)
    sensitive: bool = field(default=False, kw_only=True)  # The payload is hidden.
    erased_at: datetime | None = field(default=None, kw_only=True)
    tags: tuple[str, ...] = field(default=(), kw_only=True)
    sequence_key: str | None = field(default=None, kw_only=True)
    sequence_on_failure: str | None = field(default=None, kw_only=True)

    @property
    def ended(self) -> bool:
        """Whether the task is in a final state. UNKNOWN is not final."""
        return self.state in ENDS


@dataclass(frozen=True)
class Task(TaskSummary):
    """A task with all its fields. `raw` is the original API response.

    If the credential lacks `tasks:read`, `contents_hidden` is true and `payload`, `result` and `error` are None.
    """

    payload: Any = None
    result: Any = None
    waiting: Waiting | None = None
    retry: Mapping[str, Any] = field(default_factory=dict)
    contents_hidden: bool = False
    refused: tuple[str, ...] = ()  #: in the result of a cancel: the descendants outside the credential's scope


@dataclass(frozen=True)
class Accepted:
    """A verified acceptance. `task` is None if the task has been pruned; the receipt is kept longer."""

    receipt: Receipt
    task: Task | None
    request_id: str

    @property
    def task_id(self) -> str:
        return self.receipt.task_id

    @property
    def deduplicated(self) -> bool:
        """Whether no task was created: the key had been accepted before, or another task held the `unique_key`."""
        return self.receipt.deduplicated


def checked_tags(value: object, name: str = "tags") -> tuple[str, ...]:
    if value is None:
        return ()
    if isinstance(value, str):
        return (checked_name(value, name),)
    if isinstance(value, bytes | Mapping) or not isinstance(value, Iterable):
        raise ConfigError(f"{name} must be a string or a list of strings, not {value!r}")
    tags = tuple(dict.fromkeys(checked_name(tag, f"{name}[{index}]") for index, tag in enumerate(value)))
    if len(tags) > TAGS_MAX:
        raise ConfigError(f"{name} must have at most {TAGS_MAX} different tags, not {len(tags)}")
    # The order of a set differs between processes. Unsorted, the same code would declare a different schedule in each.
    return tuple(sorted(tags)) if isinstance(value, set | frozenset) else tags


def tags_json(value: object, *, place: str) -> list[str] | None:
    try:
        return list(checked_tags(value)) or None
    except ConfigError as error:
        # The message begins with the field, such as `tags[2]`.
        field, _, reason = str(error).partition(" ")
        raise InvalidRequest(f"{place}.{field}", reason) from None


def read_tags(value: Any) -> Any:
    return read(tuple[str, ...], [value] if isinstance(value, str) else value, "")


def checked_retry(value: object, name: str) -> RetryPolicy:
    if type(value) is int and 1 <= value <= limits.RETRY_ATTEMPTS_MAX:
        return RetryPolicy.safe(value)
    if not isinstance(value, RetryPolicy):
        rule = f"a RetryPolicy or a number of attempts from 1 to {limits.RETRY_ATTEMPTS_MAX}"
        raise ConfigError(f"{name} must be {rule}, not {value!r}")
    ranges = {
        "max_attempts": (1, limits.RETRY_ATTEMPTS_MAX if value.mode != RetryMode.NEVER else 1),
        "initial_backoff_ms": (0, limits.RETRY_BACKOFF_MS_MAX),
        "max_backoff_ms": (value.initial_backoff_ms or 0, limits.RETRY_BACKOFF_MS_MAX),
        "multiplier": (limits.RETRY_MULTIPLIER_MIN, limits.RETRY_MULTIPLIER_MAX),
    }
    for member, (lowest, highest) in ranges.items():
        if getattr(value, member) is not None:
            checked_integer(getattr(value, member), f"{name}.{member}", lowest, highest)
    return value


def describe_wait(signals: Iterable[str], *, children: bool, until: str | None = None) -> str:
    conditions = [f"signal {name}" for name in signals]
    if children:
        conditions.append("its child tasks")
    if until is not None:
        conditions.append(f"the time {until}")
    return " or ".join(conditions)
