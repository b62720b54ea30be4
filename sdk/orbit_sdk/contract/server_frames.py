"""Declares the messages that the server sends to workers (`orbit.worker.v1`).

The server encodes them, the SDK decodes them, and the published schema is derived from them. A newer server may add
members and reasons, so decoding checks only the JSON types. The other constraints serve only the schema.

Most requests of a worker are batches with one *item* for each attempt or step, and the reply has a result for each.
`worker_frames.py` declares the requests with the members that are named here, and docs/reference/worker-protocol.md
explains them.
"""

from enum import StrEnum
from typing import Annotated

from . import limits
from .declarations import Message, Name, Omittable, between, choice, doc
from .worker_frames import ITEMS, AnyJson, Capacity, Decimal, Seq, UncheckedId, WaitKind, published


class RevokeReason(StrEnum):
    """Why an unstarted reservation is no longer the worker's."""

    YIELDED = "YIELDED"  # A more urgent task takes its place.
    CANCELED = "CANCELED"
    EXPIRED = "EXPIRED"  # The task's deadline has passed.
    QUEUE_PAUSED = "QUEUE_PAUSED"
    CAPACITY = "CAPACITY"  # The worker has no room for it, is draining, or reads its offers too slowly.
    LEASE_LOST = "LEASE_LOST"  # The reservation has run out.


class CancelReason(StrEnum):
    """Why a running attempt is asked to stop."""

    REQUESTED = "REQUESTED"
    DEADLINE = "DEADLINE"
    ATTEMPT_TIMEOUT = "ATTEMPT_TIMEOUT"


_Instant = Annotated[
    str,
    published(pattern=r"^[0-9]{4}-[0-9]{2}-[0-9]{2}T[0-9]{2}:[0-9]{2}:[0-9]{2}(\.[0-9]{6})?Z$"),
    doc("An RFC 3339 timestamp in UTC, with six fractional digits or none."),
]
_State = Annotated[
    str, choice(("SCHEDULED", "READY", "RESERVED", "RUNNING", "UNKNOWN", "SUCCEEDED", "FAILED", "CANCELED", "EXPIRED"))
]
_Positive = Annotated[int, published(minimum=1)]
_True = Annotated[bool, published(const=True)]  # The member is omitted instead of false.


class _Part(Message, forbid_unknown_fields=False): ...


class _Frame(_Part, tag_field="type", tag=str.lower): ...


class Reply(_Frame):
    re: Seq  # the `seq`, or number, of the request that this answers


# -- The session


class HeldAttempt(_Part):
    attempt_id: UncheckedId
    fencing_token: Decimal
    task_id: UncheckedId
    state: Annotated[str, choice(("RESERVED", "RUNNING"))]
    lease_until: _Instant


class Welcome(_Frame):
    session_id: UncheckedId
    node_id: str
    server_time: _Instant
    scan_cycle_ms: _Positive  # how often the server polls for tasks
    reservation_ms: _Positive
    lease_ms: _Positive
    max_message_bytes: _Positive
    namespace_policy: Annotated[str, choice(("AGED", "STRICT"))]
    resumed: bool
    held: Annotated[list[HeldAttempt], doc("The attempts that a resumed session still owns.")]
    log_bytes_max: Omittable[Annotated[_Positive, doc("Log bytes kept per attempt, if `hello` set `logs`.")]] = None
    # This and the following flags say which optional features the node supports.
    inquiries: bool = False
    # `next` starts a task in a `finish`, `reserve` prefetches tasks, and `unstarted` returns a task that has not run.
    start_next: Annotated[bool, doc("The node supports `next`, `reserve` and `unstarted`.")] = False
    retry_requests: Annotated[bool, doc("The node supports `retry_requested` in `finish`.")] = False
    # A worker can then say that a wait is a retry after an error, or that the task did not ask for it.
    wait_causes: Annotated[bool, doc("The node supports `error` and `postponed` with `WAITING`.")] = False
    snoozes: Annotated[bool, doc("The node supports `snooze` in `finish`.")] = False
    loss_reports: Annotated[bool, doc("The node supports the outcome `LOST` in `finish`.")] = False
    api_refusal: Omittable[Annotated[str, doc("Why the HTTP API would refuse this handshake's headers.")]] = None


class HeartbeatAck(Reply, tag="heartbeat_ack"):
    server_time: _Instant


class Resized(Reply):
    capacity: Capacity


class Draining(Reply):  # answers the worker's own `drain`
    running: Annotated[int, published(minimum=0)]


class Drained(_Frame): ...  # follows `Draining`, once the worker owns no attempts


class NodeDrain(_Frame, tag="drain"): ...  # asks the worker to drain and reconnect


class NodeError(_Frame, tag="error"):
    code: Annotated[str, published(pattern="^[A-Z][A-Z_]{0,62}$", examples=["INVALID_ARGUMENT", "UNAVAILABLE"])]
    message: str
    re: Omittable[Seq] = None


# -- Offers


class OfferedTask(_Part, kw_only=True):
    task_id: UncheckedId
    queue_id: UncheckedId
    handler: Name
    handler_version: Name
    payload_version: Name
    attempt: Annotated[_Positive, doc("In an offer, the number that the attempt gets. In an inquiry, the last one.")]
    available_at: _Instant
    priority: Omittable[
        Annotated[
            int,
            between(limits.STRICT_PRIORITY_MIN, limits.STRICT_PRIORITY_MAX),
            doc("Omitted if it is 0 in an AGED namespace."),
        ]
    ] = None
    deadline_at: Omittable[_Instant] = None
    attempt_timeout_ms: Omittable[
        Annotated[int, between(limits.ATTEMPT_TIMEOUT_MS_MIN, limits.ATTEMPT_TIMEOUT_MS_MAX)]
    ] = None
    resource_key: Omittable[Name] = None
    parent_task_id: Omittable[UncheckedId] = None
    traceparent: Omittable[str] = None
    origin: Omittable[str] = None  # identifies the task's work across replays and restores
    first_task_id: Omittable[UncheckedId] = None  # for a replay, the task whose work it continues
    sequence_key: Omittable[Name] = None
    tags: Omittable[list[Name]] = None
    sensitive: Omittable[Annotated[_True, doc("Keep the payload out of logs, errors and progress messages.")]] = None
    repeatable: Omittable[Annotated[_True, doc("The retry mode is SAFE: a lost lease can start another attempt.")]] = (
        None
    )
    # The task has a resource, unique or debounce key.
    exclusive: Omittable[Annotated[_True, doc("A key forbids other tasks to run beside this one.")]] = None
    payload: Annotated[AnyJson, doc("Any JSON value. Numbers are preserved exactly as submitted.")]


class Lease(_Part):
    lease_until: _Instant


class Offer(_Frame, kw_only=True):
    attempt_id: UncheckedId
    fencing_token: Decimal
    reserved_until: _Instant
    started: Omittable[Annotated[Lease, doc("Only if `hello` set `start_on_offer`. Do not send `start`.")]] = None
    limited: Omittable[Annotated[_True, doc("The task counts against a limit. Do not keep it in a reserve.")]] = None
    task: OfferedTask


class Revoke(_Frame):
    attempt_id: UncheckedId
    reason: Annotated[str, choice(RevokeReason)]


class Cancel(_Frame):
    attempt_id: UncheckedId
    reason: Annotated[str, choice(CancelReason)]


# -- The results of items


class _RecordedStep(_Part, tag_field="state"):
    name: Name


_Number = Annotated[int, doc("With `step_pages`: its place in the order of the task's steps.")]


class OpenStep(_RecordedStep, tag="OPEN"): ...


# A step that the worker may have kept no longer counts as done.
class UndoneStep(_RecordedStep, tag="UNDONE"): ...


class DoneStep(_RecordedStep, tag="DONE"):
    result: Annotated[AnyJson, doc("The result that the worker reported.")]
    wait: Omittable[WaitKind] = None
    number: Omittable[_Number] = None


RecordedStep = OpenStep | DoneStep | UndoneStep
_StepsCursor = Annotated[str, doc("With `step_pages`: more steps follow. Pass this to `fetch`.")]


class ItemResult(_Part, tag_field="status"):
    attempt_id: str  # The server echoes the start of a malformed id.


class StartedItem(ItemResult, tag="STARTED"):
    lease_until: _Instant
    steps: Omittable[Annotated[list[RecordedStep], doc("The recorded steps in order, if `hello` set `steps`.")]] = None
    steps_cursor: Omittable[_StepsCursor] = None
    only_changes: Omittable[Annotated[_True, doc("The pages have only what has changed since `steps_since`.")]] = None


class PageItem(ItemResult, tag="PAGE"):
    steps: list[RecordedStep]
    steps_cursor: Omittable[_StepsCursor] = None


class RefusedItem(ItemResult, tag="REFUSED"):
    code: Annotated[str, choice(("LEASE_LOST", "CANCELED", "EXPIRED", "QUEUE_PAUSED", "LIMITED"))]


StartResult = StartedItem | RefusedItem
_Next = Annotated[StartResult, doc("The result of starting the `next` of a `finish` item.")]


class RenewedItem(ItemResult, tag="RENEWED"):
    lease_until: _Instant
    cancel_requested: bool
    code: Omittable[str] = None
    message: Omittable[Annotated[str, doc("Why the progress update was rejected.")]] = None


# A step was recorded. In this result and in `CommittedItem`, ALREADY answers a repeated item.
class RecordedItem(ItemResult, tag="RECORDED"):
    cancel_requested: Omittable[Annotated[_True, doc("The task was asked to stop.")]] = None


class AlreadyRecordedItem(RecordedItem, tag="ALREADY"): ...


# The attempt's outcome was stored. `state` and `revision` are the task's.
class CommittedItem(ItemResult, tag="COMMITTED"):
    state: _State
    revision: Decimal
    next: Omittable[_Next] = None


class AlreadyCommittedItem(CommittedItem, tag="ALREADY"): ...


class ReleasedItem(ItemResult, tag="RELEASED"): ...


# The attempt is no longer the worker's.
class LostItem(ItemResult, tag="LOST"):
    may_continue: Omittable[Annotated[_True, doc("In `renewed`: this Celery task need not stop yet.")]] = None
    next: Omittable[_Next] = None


class InvalidItem(ItemResult, tag="INVALID"):
    code: str
    message: str


RenewResult = RenewedItem | LostItem
StepResult = RecordedItem | AlreadyRecordedItem | LostItem | InvalidItem
FetchResult = PageItem | LostItem
FinishResult = CommittedItem | AlreadyCommittedItem | LostItem | InvalidItem
ReleaseResult = ReleasedItem | LostItem


class Started(Reply):
    items: Annotated[list[StartResult], ITEMS]


class Renewed(Reply):
    items: Annotated[list[RenewResult], ITEMS]


class Stepped(Reply):
    items: Annotated[list[StepResult], ITEMS]


class Fetched(Reply):
    items: Annotated[list[FetchResult], ITEMS]


class Finished(Reply):
    items: Annotated[list[FinishResult], ITEMS]


class Released(Reply):
    items: Annotated[list[ReleaseResult], ITEMS]


class Logged(Reply): ...


# -- Inquiries


class InquiriesDue(_Frame, tag="inquiries_due"): ...


# Asks for any message, such as `heartbeat`, to show that the worker is alive before a task is started for it.
class Probe(_Frame): ...


class Inquiry(_Part):
    inquiry_id: UncheckedId
    # What the worker must check: whether the task, its open step or its atomic transaction has taken effect.
    kind: Annotated[str, choice(("TASK", "STEP", "ATOMIC"))]
    fencing_token: Annotated[str, published(pattern="^[0-9]{1,19}$"), doc("The task's latest token.")]
    task: OfferedTask
    attempt_id: Omittable[UncheckedId] = None
    step: Omittable[Name] = None
    # the step's reconcile function and its arguments
    call: Omittable[Annotated[AnyJson, doc("As sent when the step began.")]] = None


class Inquired(Reply):
    inquiry: Omittable[Inquiry] = None


class Answered(Reply):
    # COMMITTED means that the answer has decided the task. RECORDED means that it was only stored.
    status: Annotated[str, choice(("COMMITTED", "RECORDED", "LOST", "INVALID"))]
    state: Omittable[_State] = None
    revision: Omittable[Decimal] = None
    code: Omittable[str] = None
    message: Omittable[str] = None


ItemsReply = Started | Renewed | Stepped | Fetched | Finished | Released
Notification = Offer | Probe | Revoke | Cancel | InquiriesDue | NodeDrain | Drained | NodeError
ServerMessage = Welcome | HeartbeatAck | Resized | Draining | ItemsReply | Logged | Inquired | Answered | Notification

# The type of the reply to each type of a worker's message.
REPLY_TYPES = {
    "hello": "welcome",
    "heartbeat": "heartbeat_ack",
    "resize": "resized",
    "drain": "draining",
    "start": "started",
    "renew": "renewed",
    "step": "stepped",
    "fetch": "fetched",
    "finish": "finished",
    "release": "released",
    "log": "logged",
    "inquire": "inquired",
    "answer": "answered",
}
