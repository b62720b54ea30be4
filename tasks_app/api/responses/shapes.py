"""Declares the documents of the API's objects, from which their schemas are derived.

`write` builds a document from an object's attributes, or from the `given` values in their place. `_written_by` names
the function that converts a value, and `_described_as` the schema of a member that is JSON already. A member with a
default is omitted while it has that value or None.
"""

from collections.abc import Callable
from functools import cache
from typing import Annotated, Any

from msgspec import Meta, Raw, inspect

from tasks_app import limits
from tasks_app.api.responses.envelope import RawJson
from tasks_app.contract import declarations
from tasks_app.contract.declarations import Id, Message, Name, Omittable, choice, doc, unwrapped
from tasks_app.contract.task_fields import CONTINUE, HALT, Priority, Retry, StoredOptions
from tasks_app.domain.tenants.queues import KeyWeight, Limit, RetryPriorityName, StartRate, Weight
from tasks_app.domain.unknown import Cause
from tasks_app.instants import format_rfc3339
from tasks_app.models import FiringStatus
from tasks_app.states import AttemptState, EventType, TaskState
from tasks_app.wire.json_schema import ref

Document = dict[str, Any]


def _written_by(convert: Callable[[Any], Any], **keywords: Any) -> Meta:
    return Meta(extra={"write": convert}, extra_json_schema=keywords)


def _described_as(name: str) -> Meta:
    return Meta(extra_json_schema=ref(name))


Instant = Annotated[str, _written_by(format_rfc3339, format="date-time")]
Revision = Annotated[declarations.Revision, _written_by(str)]
Flag = Annotated[bool, _written_by(bool)]
Count = Annotated[int, Meta(ge=0)]
Positive = Annotated[int, Meta(ge=1)]
Json = Annotated[Raw, _written_by(RawJson)]
UserJson = Annotated[Json, doc("Any JSON value. Numbers are preserved exactly.")]
State = Annotated[str, choice(TaskState.values)]
Rate = Annotated[StartRate | None, _written_by(lambda rate: dict(zip(StartRate.__struct_fields__, rate, strict=True)))]
HeldUntil = Annotated[Omittable[Instant], doc("Present while a snoozed task keeps the others from starting.")]
PayloadHidden = Annotated[bool, doc("If the credential lacks `plans:read`, `definition.task.payload` is null.")]


def write(shape: type[Message], source: object, /, **given: Any) -> Document:
    document: Document = {}
    for name, is_required, default, convert in _members(shape):
        value = given[name] if name in given else getattr(source, name)
        if is_required or (value is not None and value != default):
            document[name] = value if value is None or convert is None else convert(value)
    return document


@cache
def _members(shape: type[Message]) -> list[tuple[str, bool, Any, Callable[[Any], Any] | None]]:
    info = inspect.type_info(shape)
    assert isinstance(info, inspect.StructType)
    return [(field.name, field.required, field.default, unwrapped(field.type)[1].get("write")) for field in info.fields]


class Shape(Message, forbid_unknown_fields=False):
    """Later versions may add members to a document."""


class TaskSummary(StoredOptions, forbid_unknown_fields=False):
    task_id: Id
    queue_id: Id
    handler: Name
    handler_version: Name
    payload_version: Name
    state: State
    revision: Revision
    attempts: Count
    max_attempts: Positive
    retry: Retry
    available_at: Instant
    created_at: Instant
    updated_at: Instant
    priority: Omittable[Priority] = None
    losses: Annotated[Count, doc("The number of attempts whose lease expired.")] = 0
    yields: Annotated[Count, doc("How often the task has given up a reservation for a more urgent one.")] = 0
    deadline_at: Omittable[Instant] = None
    finished_at: Omittable[Instant] = None
    resource_key: Omittable[Name] = None
    sequence_on_failure: Annotated[Omittable[str], choice([HALT, CONTINUE]), doc("Omitted if it is `halt`.")] = None
    tags: Annotated[tuple[Name, ...], doc("Includes the inherited tags. Omitted if there are none.")] = ()
    sensitive: Annotated[Flag, doc("The payload is hidden, so `payload` is null.")] = False
    erased_at: Annotated[Omittable[Instant], doc("When the sensitive payload was erased.")] = None
    result: Omittable[UserJson] = None
    error: Annotated[Omittable[Raw], _described_as("TaskError")] = None
    cancel_requested: Flag = False
    replayed_from: Omittable[Id] = None
    replayed_as: Omittable[Id] = None
    superseded_by: Annotated[Omittable[Id], doc("The later task of a debounced burst that replaced this one.")] = None
    restore_token: Annotated[
        Omittable[str],
        _written_by(str),
        doc("Set if work that follows the task's ending may have run before a restore. Submit that work with it."),
    ] = None
    plan_id: Omittable[Id] = None
    parent_task_id: Omittable[Id] = None


class Progress(Shape):
    percent: Annotated[int, Meta(ge=0, le=100)]
    message: Omittable[str] = None


class Task(TaskSummary, kw_only=True):
    payload: UserJson
    waiting: Annotated[Omittable[Raw], _described_as("Waiting")] = None
    progress: Annotated[
        Omittable[Progress],
        doc("The last progress that an attempt reported. Only `GET /v1/tasks/{task_id}` returns it."),
    ] = None
    contents_hidden: Annotated[
        bool, doc("If the credential lacks `tasks:read`, `payload` is null, and `result` and `error` are omitted.")
    ] = False


class Receipt(Shape):
    task_id: Id
    queue_id: Id
    revision: Revision
    created_at: Instant
    deduplicated: Annotated[bool, doc("True if the task existed already, so that the request created none.")]


class Step(Shape):
    name: Name
    state: Annotated[str, choice(["OPEN", "DONE"]), doc("OPEN if it has begun and has no outcome yet.")]
    attempt: Count
    result: Omittable[UserJson] = None
    begun_at: Omittable[Instant] = None
    done_at: Omittable[Instant] = None
    decided_by: Annotated[
        Omittable[str], doc("Who confirmed that the step completed, if its worker did not report it.")
    ] = None


class LateReport(Shape):
    outcome: str
    received_at: Instant
    result: Omittable[UserJson] = None
    error: Annotated[Omittable[Json], _described_as("ReportedError")] = None


class Attempt(Shape):
    attempt_id: Id
    attempt: Positive
    state: Annotated[str, choice(AttemptState.values)]
    worker_name: str
    started_at: Instant
    finished_at: Omittable[Instant] = None
    error: Annotated[Omittable[Json], _described_as("ReportedError")] = None
    snoozed_until: Annotated[Omittable[Instant], doc("Present if the attempt ended in a snooze.")] = None
    late_report: Annotated[
        Omittable[LateReport], doc("The report arrived after the attempt ended. A success can resolve UNKNOWN.")
    ] = None
    still_running: Annotated[Flag, doc("Its lease has expired, but its worker still reports it as running.")] = False


class TaskEvent(Shape):
    cursor: str
    type: Annotated[str, choice(EventType.values)]
    task_id: Id
    queue_id: Id
    revision: Revision
    state: State
    created_at: Instant
    # Explicit, because client generators turn a bare "object" into a type without members.
    data: Annotated[Raw, _written_by(RawJson, type="object", additionalProperties=True)]


class AttemptLog(Shape):
    attempt_id: Id
    attempt: Positive
    text: str
    dropped_lines: Count
    written_at: Instant


class UnknownTask(Shape):
    task_id: Id
    revision: Revision
    queue_id: Id
    handler: str
    incident_id: Annotated[Id, doc("The group of UNKNOWN tasks with one `cause`, such as the loss of a worker.")]
    cause: Annotated[str, choice(cause.value for cause in Cause)]
    worker_name: str | None
    since: Instant
    has_open_step: bool
    needs_operator: Annotated[bool, doc("False while Orbit is still finding out the outcome itself.")]


class Queue(Shape):
    queue_id: Id
    name: Name
    paused: bool
    pause_reason: str | None
    max_unfinished: Limit | None
    max_running: Limit | None
    start_rate: Rate
    key_max_running: Limit | None
    key_start_rate: Rate
    weight: Weight
    default_priority: Priority | None
    retry_priority: RetryPriorityName
    revision: Revision
    created_at: Instant
    updated_at: Instant
    deleted_at: Annotated[Omittable[Instant], doc("Present if the queue was deleted.")] = None
    held_until: HeldUntil = None


class QueueKey(Shape):
    key: Name
    weight: KeyWeight
    max_running: Limit | None
    start_rate: Rate
    paused: bool
    ready: Count
    running: Annotated[Count, doc("Reserved and running tasks.")]
    oldest_waiting_ms: Annotated[Count | None, doc("The longest wait of a ready task. Null if there is none.")]
    held_until: HeldUntil = None


class Plan(Shape):
    plan_id: Id
    name: Name
    active_version: Positive
    versions: Annotated[Positive, doc("The number of versions.")]
    definition: Annotated[
        Raw,
        _written_by(RawJson, anyOf=[ref("PlanDefinition"), {"type": "object", "maxProperties": 0}]),
        doc("The definition of the active version. Empty if it can no longer be parsed."),
    ]
    paused: bool
    note: str | None
    revision: Revision
    next_fire_times: Annotated[
        list[Instant], Meta(max_length=limits.NEXT_FIRE_TIMES_SHOWN), doc("Empty while the plan is paused or removed.")
    ]
    last_fired_at: Instant | None
    missed: Annotated[Count, doc("The late fire times that the misfire rule has dropped.")]
    created_at: Instant
    deleted_at: Annotated[Omittable[Instant], doc("Present if the plan was deleted.")] = None
    source: Annotated[Omittable[Name], doc("The program that declares the plan in code, if any.")] = None
    removed: Annotated[
        Omittable[bool], doc("Present with `source`. A plan that its source has removed does not fire.")
    ] = None
    blocked: Annotated[Omittable[Raw], _described_as("PlanBlocked")] = None
    contents_hidden: PayloadHidden = False


class PlanVersion(Shape):
    version: Positive
    definition: Annotated[Json, _described_as("PlanDefinition")]
    created_at: Instant
    contents_hidden: PayloadHidden = False


class Firing(Shape):
    fire_time: Instant
    version: Positive
    status: Annotated[str, choice(FiringStatus.values)]
    task_id: Omittable[Id] = None
    error: Annotated[Omittable[Json], _described_as("ApiError")] = None


SHAPES = (
    *(Task, TaskSummary, Receipt, Step, Attempt, TaskEvent, AttemptLog, UnknownTask),
    *(Queue, QueueKey, Plan, PlanVersion, Firing),
)
