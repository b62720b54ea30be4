"""Declares a submitted task. The server's parser, the published schema and the SDK's checks are derived from this.

CONTRIBUTING.md, "Add a task field", says what else a new field needs.
"""

from collections.abc import Iterator
from typing import Annotated, Any, Final

from msgspec import Meta, Raw

from . import limits
from .declarations import (
    ID_PATTERN,
    ID_RULE,
    Fault,
    Id,
    Message,
    Name,
    Omittable,
    at_most,
    between,
    choice,
    doc,
    form,
    matching,
    range_fault,
    size,
)
from .limits import TAGS_MAX

HALT: Final = "halt"
CONTINUE: Final = "continue"
PAYLOAD_SIZE: Final = size(limits.PAYLOAD_BYTES_MAX)
Priority = Annotated[int, between(limits.STRICT_PRIORITY_MIN, limits.STRICT_PRIORITY_MAX)]
Delay = Annotated[int, between(0, limits.HORIZON_MS_MAX)]
QueueChoice = Annotated[Name, doc("The queue's name or ID. An alternative to `queue_id`.")]
QueueId = Annotated[str, form(ID_PATTERN, f"{ID_RULE}; to give a name, use queue")]
_Backoff = Annotated[int, between(0, limits.RETRY_BACKOFF_MS_MAX)]
_PARENT: Final = ("parent_task_id", "parent_fencing_token")


class Retry(Message):
    mode: Annotated[str, choice(["NEVER", "SAFE", "ON_REQUEST"])]
    max_attempts: Omittable[Annotated[int, between(1, limits.RETRY_ATTEMPTS_MAX)]] = None
    initial_backoff_ms: Omittable[_Backoff] = None
    max_backoff_ms: Omittable[_Backoff] = None
    multiplier: Omittable[Annotated[int, between(limits.RETRY_MULTIPLIER_MIN, limits.RETRY_MULTIPLIER_MAX)]] = None

    def conflicts(self) -> Iterator[Fault | None]:
        if self.mode == "NEVER":
            for name in ("initial_backoff_ms", "max_backoff_ms", "multiplier"):
                if getattr(self, name) is not None:
                    yield Fault(name, "must not be given with mode NEVER")
            yield range_fault("max_attempts", self.max_attempts, 1, 1)
            return
        initial = self.initial_backoff_ms
        lowest = limits.RETRY_INITIAL_BACKOFF_MS_DEFAULT if initial is None else max(initial, 0)
        if lowest <= limits.RETRY_BACKOFF_MS_MAX:  # Otherwise it has a fault of its own, and leaves no valid range.
            yield range_fault("max_backoff_ms", self.max_backoff_ms, lowest, limits.RETRY_BACKOFF_MS_MAX)

    def with_defaults(self) -> Retry:
        if self.mode == "NEVER":
            return Retry(self.mode, _given(self.max_attempts, 1), 0, 0, 1)
        initial = _given(self.initial_backoff_ms, limits.RETRY_INITIAL_BACKOFF_MS_DEFAULT)
        return Retry(
            self.mode,
            _given(self.max_attempts, limits.RETRY_ATTEMPTS_DEFAULT),
            initial,
            _given(self.max_backoff_ms, max(limits.RETRY_MAX_BACKOFF_MS_DEFAULT, initial)),
            _given(self.multiplier, limits.RETRY_MULTIPLIER_DEFAULT),
        )


def _given(number: int | None, default: int) -> int:
    return default if number is None else number


class Debounce(Message):
    key: Name
    wait_ms: Annotated[
        int, between(1, limits.DEBOUNCE_WAIT_MS_MAX), doc("The delay, from acceptance or `Orbit-Enqueued`.")
    ]
    max_wait_ms: Annotated[
        Omittable[int],
        between(1, limits.HORIZON_MS_MAX),
        doc("The longest delay, measured from the first task of the burst. At least `wait_ms`."),
    ] = None

    def conflicts(self) -> Iterator[Fault | None]:
        if self.wait_ms <= limits.DEBOUNCE_WAIT_MS_MAX:  # Otherwise this would only add a misleading fault.
            yield range_fault("max_wait_ms", self.max_wait_ms, max(self.wait_ms, 1), limits.HORIZON_MS_MAX)


class StoredOptions(Message, kw_only=True):
    """The options that are stored as they were sent, each in the task's column of the same name.

    Nothing else lists them to insert, read, show, replay or compare a task.
    """

    attempt_timeout_ms: Annotated[
        Omittable[int], between(limits.ATTEMPT_TIMEOUT_MS_MIN, limits.ATTEMPT_TIMEOUT_MS_MAX)
    ] = None
    fairness_key: Annotated[
        Omittable[Name],
        doc("The keys of a queue share its slots by weight. A child inherits its parent's key by default."),
    ] = None
    unique_key: Annotated[
        Omittable[Name],
        doc(
            "While a task with the same queue, handler and unique key is unfinished, a submission returns that task "
            "and creates none. Not allowed together with `debounce` or `parent_task_id`."
        ),
    ] = None
    sequence_key: Annotated[
        Omittable[Name],
        doc(
            "A namespace's tasks with this key run one at a time, in the order of acceptance. Not allowed together "
            "with `debounce`."
        ),
    ] = None


STORED_OPTIONS: Final = StoredOptions.__struct_fields__


def stored_options(task: object, **replaced: object) -> dict[str, Any]:
    return {name: getattr(task, name) for name in STORED_OPTIONS} | replaced


class TaskRequest(StoredOptions):
    handler: Name
    handler_version: Name
    payload_version: Name
    payload: Annotated[Raw, PAYLOAD_SIZE]
    queue: Omittable[QueueChoice] = None
    queue_id: Omittable[QueueId] = None
    priority: Annotated[
        Omittable[Priority],
        doc("Higher values are more urgent. The range is 0 to 9 in an AGED namespace and -9 to 9 in a STRICT one."),
    ] = None
    available_at: Annotated[
        Omittable[str],
        Meta(extra_json_schema={"format": "date-time"}),
        doc("The earliest start time, at most 3,650 days ahead. A time in the past means now."),
    ] = None
    delay_ms: Annotated[
        Omittable[Delay], doc("The delay, from acceptance or `Orbit-Enqueued`. An alternative to `available_at`.")
    ] = None
    expires_in_ms: Annotated[
        Omittable[int],
        between(1, limits.HORIZON_MS_MAX),
        doc("The overall deadline, from acceptance or `Orbit-Enqueued`."),
    ] = None
    retry: Omittable[Retry] = None
    resource_key: Omittable[Name] = None
    debounce: Annotated[
        Omittable[Debounce],
        doc(
            "Replaces the task with the same queue, handler and debounce key that has never started. "
            "Not allowed together with `available_at` or `delay_ms`."
        ),
    ] = None
    sensitive: Annotated[
        bool,
        doc("Hides the payload, and erases it once the task can no longer run or be replayed. Children inherit it."),
    ] = False
    tags: Annotated[
        tuple[Name, ...],
        at_most(TAGS_MAX),
        doc(
            "Names for the filter `tag`. Children and replays inherit them. A repeated submission does not change them."
        ),
    ] = ()
    sequence_on_failure: Annotated[
        Omittable[str],
        choice([HALT, CONTINUE]),
        doc(
            "With `halt`, the default, this task's failure stops its sequence until the task is replayed or dismissed."
        ),
    ] = None
    parent_task_id: Annotated[Omittable[Id], doc("Must be sent together with `parent_fencing_token`.")] = None
    parent_fencing_token: Omittable[str] = None  # that of the parent's running attempt
    undo: Annotated[
        bool, doc("Whether this child undoes its canceled parent's work. A cancel of the tree spares it.")
    ] = False
    committed: Annotated[
        bool, doc("Whether the parent's work that made this child has committed. Its attempt may then have ended.")
    ] = False
    aliases: Annotated[
        tuple[Name, ...],
        at_most(limits.ALIASES_MAX),
        doc("The handler's former names. If the key was used with one of them, the conflict says `same_call`."),
    ] = ()
    restore_token: Annotated[
        Omittable[str],
        matching("[1-9][0-9]{15}", "must be the 16-digit fencing token of a task that runs after a restore"),
        doc("The fencing token of the submitting task, if a restore has raised it. The new task may have run too."),
    ] = None

    def conflicts(self) -> Iterator[Fault | None]:
        for name, other in (("delay_ms", "available_at"), *limits.EXCLUSIVE_MEMBERS):
            if getattr(self, name) is not None and getattr(self, other) is not None:
                yield Fault(name, f"must not be given together with {other}")
        if self.sequence_on_failure is not None and self.sequence_key is None:
            yield Fault("sequence_on_failure", "must be given together with sequence_key")
        if (self.parent_task_id is None) != (self.parent_fencing_token is None):
            missing, given = _PARENT if self.parent_task_id is None else reversed(_PARENT)
            yield Fault(missing, f"must be given together with {given}")
        for name in ("undo", "committed"):
            if getattr(self, name) and self.parent_task_id is None:
                yield Fault(name, "must be given together with parent_task_id")
