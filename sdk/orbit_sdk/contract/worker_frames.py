"""Declares the messages that a worker sends (`orbit.worker.v1`).

The SDK encodes them, the server parses them, and the published schema is derived from them. Most have a list of
*items*, one for each attempt. docs/reference/worker-protocol.md describes the exchanges.
"""

from collections.abc import Iterator
from typing import Annotated, Any, Final, Literal

from msgspec import Meta, Raw, json

from . import limits
from .declarations import (
    ID_PATTERN,
    Fault,
    Id,
    Message,
    Name,
    Omittable,
    between,
    choice,
    count,
    doc,
    form,
    printable,
    printable_fault,
    range_fault,
    rule,
    size,
)

SUBPROTOCOL: Final = "orbit.worker.v1"
PROTOCOL_VERSION: Final = 1
SEQ_MAX: Final = 2**63 - 1
LOG_LINES_DROPPED_MAX: Final = 1_000_000
TOKEN_PATTERN: Final = "[1-9][0-9]{0,18}"  # noqa: S105 (a fencing token is no secret)


def published(**keywords: Any) -> Meta:
    """Add JSON Schema keywords that appear in the published schema, but that no check enforces."""
    return Meta(extra_json_schema=keywords)


def _text(length_max: int) -> Meta:
    def check(text: str) -> Fault | None:
        if len(text) > length_max:
            return Fault("", f"must be at most {length_max} characters long")
        return Fault("", "must not contain U+0000") if "\0" in text else None

    return rule(check, maxLength=length_max)


def _step_name_fault(name: str) -> Fault | None:
    if name.startswith(limits.SIGNAL_PREFIX):
        return Fault("", f"must not begin with {limits.SIGNAL_PREFIX}")
    reason = printable_fault(name, length_max=limits.NAME_LENGTH_MAX)
    return None if reason is None else Fault("", reason)


def _signals_fault(names: list[str]) -> Fault | None:
    is_valid = 1 <= len(names) <= limits.WAIT_SIGNALS_MAX
    return None if is_valid else Fault("", f"must have 1 to {limits.WAIT_SIGNALS_MAX} elements")


ITEMS: Final = count(1, limits.MESSAGE_ITEMS_MAX)
# An empty schema is equivalent, but json-schema-to-typescript turns that into an object type.
AnyJson = Annotated[Raw, published(anyOf=[{}])]
Seq = Annotated[int, between(1, SEQ_MAX)]
Capacity = Annotated[int, between(0, limits.CAPACITY_MAX)]
# A malformed id or token is no error: the server answers as for an attempt that it does not know.
UncheckedId = Annotated[str, published(pattern=f"^{ID_PATTERN}$")]
Decimal = Annotated[str, published(pattern=f"^{TOKEN_PATTERN}$"), doc("A positive integer encoded as a string.")]
_Result = Annotated[AnyJson, size(limits.RESULT_BYTES_MAX)]
_Delay = Annotated[int, between(0, limits.HORIZON_MS_MAX)]
# An interrupted attempt's external calls may still arrive, so a finding that it had no effect is not final at once.
_WaitingTime = Annotated[
    int, between(0, limits.RECONCILE_AFTER_MS_MAX), doc("Milliseconds before an inquiry's NOT_DONE counts.")
]


class Frame(Message, tag_field="type", tag=str.lower): ...


class Request(Frame):
    """Every message after `hello`. Its reply repeats `seq` in `re`."""

    seq: Seq


# Names an attempt that the worker holds, whether it is reserved or running.
class HeldItem(Message):
    attempt_id: UncheckedId
    fencing_token: Decimal


class ErrorReport(Message):
    code: Annotated[str, printable(limits.ERROR_CODE_LENGTH_MAX)]
    message: Annotated[str, _text(limits.ERROR_MESSAGE_LENGTH_MAX)]
    details: Omittable[Annotated[AnyJson, size(limits.ERROR_DETAILS_BYTES_MAX)]] = None


# -- The session


class DeclaredHandler(Message):
    handler: Name
    handler_version: Name
    atomic: Annotated[bool, doc("It commits a completion record with its work. Excludes `reconcile_after_ms`.")] = False
    reconcile_after_ms: Omittable[_WaitingTime] = None

    def conflicts(self) -> Iterator[Fault]:
        if self.atomic and self.reconcile_after_ms is not None:
            yield Fault("reconcile_after_ms", "is not allowed with atomic")


class Hello(Frame, kw_only=True):
    protocol: Annotated[int, between(PROTOCOL_VERSION, PROTOCOL_VERSION), published(const=PROTOCOL_VERSION)]
    worker_name: Name
    capacity: Annotated[int, between(limits.CAPACITY_MIN, limits.CAPACITY_MAX)]
    queues: Annotated[
        tuple[Name, ...], count(1, limits.HELLO_QUEUES_MAX), published(uniqueItems=True), doc("Names or ids.")
    ]
    handlers: Annotated[tuple[DeclaredHandler, ...], count(1, limits.HELLO_HANDLERS_MAX), published(uniqueItems=True)]
    resource_keys: Annotated[bool, doc("The worker also takes tasks that have a resource key.")] = False
    # An offer with `started` needs no `start` request, because the server has already recorded the attempt.
    start_on_offer: Annotated[bool, doc("It runs each offered task at once, so offers can include `started`.")] = False
    start_unsafe: Annotated[
        bool, doc("While it has a reserve, offers of tasks that are not safe to repeat can include `started` too.")
    ] = False
    probes: Annotated[
        bool, doc("It answers `probe`, so any offer for a free slot can include `started`. It needs `start_on_offer`.")
    ] = False
    steps: Annotated[bool, doc("Tasks with recorded steps are offered only to workers that set this.")] = False
    step_pages: Annotated[bool, doc("The worker reads steps in pages, with `fetch`. It needs `steps`.")] = False
    logs: Annotated[bool, doc("The worker can send `log` if `welcome` includes `log_bytes_max`.")] = False
    late_results: Annotated[bool, doc("A success that this worker reports late can resolve an UNKNOWN task.")] = False
    inquiries: Annotated[bool, doc("The worker answers inquiries. `atomic` and `reconcile_after_ms` need it.")] = False
    normal_reserved_slots: Annotated[
        Capacity, doc("Must be 0 in an AGED namespace and less than `capacity` in a STRICT one.")
    ] = 0
    session_id: Omittable[Annotated[Id, doc("The session to resume.")]] = None
    sdk: Annotated[str, published(maxLength=limits.SDK_NAME_LENGTH_MAX)] = ""
    min_server_version: Omittable[
        Annotated[
            str,
            form(r"[0-9]{1,4}\.[0-9]{1,4}", "must be a major and a minor version, such as 2.0"),
            doc("An older server refuses the worker."),
        ]
    ] = None

    def conflicts(self) -> Iterator[Fault]:
        if self.sdk and (reason := printable_fault(self.sdk, length_max=limits.SDK_NAME_LENGTH_MAX)):
            yield Fault("sdk", reason)
        if len(set(self.queues)) != len(self.queues):
            yield Fault("queues", "must not list a queue twice")
        if len({(one.handler, one.handler_version) for one in self.handlers}) != len(self.handlers):
            yield Fault("handlers", "must not list the same handler and version twice")
        if self.step_pages and not self.steps:
            yield Fault("steps", "must be true if step_pages is")
        if not self.inquiries and any(one.atomic or one.reconcile_after_ms is not None for one in self.handlers):
            yield Fault("inquiries", "must be true if a handler has atomic or reconcile_after_ms")


class Heartbeat(Request): ...


# The worker is shutting down. It takes no more tasks, but still renews and finishes its attempts.
class Drain(Request): ...


class Resize(Request):
    capacity: Capacity
    reserve: Annotated[Capacity, doc("The part of `capacity` that is beyond the worker's slots.")] = 0

    def conflicts(self) -> Iterator[Fault]:
        if fault := range_fault("reserve", self.reserve, 0, max(self.capacity, 0)):
            yield fault


# -- Starts, renewals and logs


class StartItem(HeldItem):
    steps_since: Omittable[
        Annotated[
            UncheckedId, doc("With `step_pages`: an earlier attempt of the task, whose steps the worker has kept.")
        ]
    ] = None


class Start(Request):
    items: Annotated[list[StartItem], ITEMS]


class ReleaseItem(HeldItem):
    unstarted: Annotated[bool, doc("The offer included `started`, but the worker has not run the task.")] = False


# Returns offered tasks to their queues without running them.
class Release(Request):
    items: Annotated[list[ReleaseItem], ITEMS]


class Progress(Message):
    percent: Annotated[int, between(0, 100)]
    message: Omittable[Annotated[str, _text(limits.PROGRESS_MESSAGE_LENGTH_MAX)]] = None


class RenewItem(HeldItem):
    progress: Omittable[Progress] = None


class Renew(Request):
    items: Annotated[list[RenewItem], ITEMS]


class LogItem(HeldItem):
    text: Annotated[str, doc("Complete log lines. The server keeps the last 64 KiB of each attempt.")]
    dropped: Annotated[int, between(0, LOG_LINES_DROPPED_MAX), doc("The number of lines dropped before these.")] = 0


class Log(Request):
    items: Annotated[list[LogItem], ITEMS]


# -- Steps


# How to find out whether an interrupted step took effect.
class Reconcile(Message):
    after_ms: _WaitingTime
    # The step's reconcile function and arguments, so that any worker can call it.
    call: Omittable[Annotated[AnyJson, size(limits.RECONCILE_CALL_BYTES_MAX)]] = None


WaitKind = Annotated[str, choice(("SLEEP", "SIGNAL")), doc("The kind of wait whose deadline the result is.")]


class _StepEvent(HeldItem, tag_field="event"):
    name: Annotated[
        str,
        rule(_step_name_fault, minLength=1, maxLength=limits.NAME_LENGTH_MAX),
        published(**{"not": {"pattern": f"^{limits.SIGNAL_PREFIX}"}}),
    ]


# A step that must not run twice is about to run.
class StepBegun(_StepEvent, tag="BEGUN"):
    reconcile: Omittable[Reconcile] = None


class StepDone(_StepEvent, tag="DONE"):
    result: Omittable[Annotated[AnyJson, doc("Any JSON value of at most 512 KiB.")]] = None
    wait: Omittable[WaitKind] = None
    atomic: Annotated[bool, doc("The step has committed a transaction, which a cancel does not undo.")] = False


# A step that had begun has had no effect.
class StepUndone(_StepEvent, tag="UNDONE"): ...


StepItem = StepBegun | StepDone | StepUndone


class Step(Request):
    items: Annotated[list[StepItem], ITEMS]


# Asks for the next page of a running attempt's recorded steps.
class Fetch(Request):
    items: Annotated[list[HeldItem], count(1, 1)]
    cursor: Annotated[
        str, form(r"[0-9]{1,9}\.[0-9]{1,9}", "must be a steps_cursor"), doc("The `steps_cursor` of the last page.")
    ]


# -- Outcomes


class Wait(Message):
    until: Omittable[Annotated[str, published(format="date-time"), doc("At most 3,650 days ahead.")]] = None
    signals: Omittable[
        Annotated[
            list[Annotated[str, printable(limits.SIGNAL_NAME_LENGTH_MAX)]],
            rule(_signals_fault, minItems=1, maxItems=limits.WAIT_SIGNALS_MAX),
        ]
    ] = None
    children: Omittable[Annotated[bool, rule(lambda on: None if on else Fault("", "must be true"), const=True)]] = None

    def conflicts(self) -> Iterator[Fault]:
        if self.until is None and self.signals is None and self.children is None:
            yield Fault("", "must specify what to wait for: until, signals or children")


class Snooze(Message):
    after_ms: _Delay
    hold: Omittable[Annotated[Literal["queue", "fairness_key"], doc("Other tasks wait too, for at most a day.")]] = None


class _Outcome(HeldItem, tag_field="outcome", kw_only=True):
    next: Omittable[Annotated[StartItem, doc("A reservation to start in the slot that this attempt frees.")]] = None


class Succeeded(_Outcome, tag="SUCCEEDED"):
    result: Omittable[_Result] = None


class Failed(_Outcome, tag="FAILED"):
    error: ErrorReport
    retryable: bool = True
    retry_requested: Annotated[bool, doc("The task asked to run again. The mode ON_REQUEST needs this.")] = False
    retry_after_ms: Omittable[_Delay] = None


class Canceled(_Outcome, tag="CANCELED"):
    error: Omittable[ErrorReport] = None
    undone: Annotated[bool, doc("The task has undone its work after the cancel, so it needs no operator.")] = False


# The attempt has ended, but the worker cannot tell whether its work took effect.
class Unknown(_Outcome, tag="UNKNOWN"):
    error: ErrorReport


# The attempt has no outcome, as when its process has died. This ends the lease without waiting for its expiry.
class Lost(_Outcome, tag="LOST"):
    error: Annotated[ErrorReport, doc("The code `DRAIN_EXPIRED` marks an orderly stop.")]


class Waiting(_Outcome, tag="WAITING"):
    wait: Omittable[
        Annotated[Wait, published(minProperties=1), doc("The task resumes when the first of these conditions is met.")]
    ] = None
    error: Omittable[Annotated[ErrorReport, doc("The wait is a retry after this error.")]] = None
    postponed: Annotated[bool, doc("The task is still due, but the worker cannot run it before `until`.")] = False
    snooze: Omittable[Annotated[Snooze, doc("The attempt had no effect. It replaces `wait`.")]] = None

    def conflicts(self) -> Iterator[Fault]:
        if self.snooze is not None:
            given = (name for name in ("wait", "error", "postponed") if getattr(self, name))
            yield from (Fault(name, "is not allowed with snooze") for name in given)
        elif self.wait is None:
            yield Fault("wait", "is required with outcome WAITING")
        elif (self.wait.signals or self.wait.children) and (self.error or self.postponed):
            yield Fault("wait", "must have only until if the item has error or postponed")


FinishItem = Succeeded | Failed | Canceled | Unknown | Waiting | Lost


class Finish(Request):
    items: Annotated[list[FinishItem], ITEMS]


# -- Inquiries

Finding = Literal["DONE", "NOT_DONE", "FAILED", "UNDECIDED"]


# Asks the server for an inquiry to answer.
class Inquire(Request): ...


class Answer(Request):
    task_id: Id
    inquiry_id: Id
    finding: Finding
    result: Omittable[_Result] = None
    error: Omittable[Annotated[ErrorReport, doc("Required with FAILED, and allowed with UNDECIDED.")]] = None

    def conflicts(self) -> Iterator[Fault]:
        if self.result is not None and self.finding != "DONE":
            yield Fault("result", f"is not allowed with finding {self.finding}")
        if self.error is not None and self.finding in ("DONE", "NOT_DONE"):
            yield Fault("error", f"is not allowed with finding {self.finding}")
        if self.error is None and self.finding == "FAILED":
            yield Fault("error", "is required with finding FAILED")


WorkerMessage = (
    Hello | Heartbeat | Resize | Drain | Start | Renew | Step | Fetch | Finish | Release | Log | Inquire | Answer
)


def _plain(value: object) -> str | int:
    """Convert a subclass of `str` or `int`, such as Django's SafeString, which msgspec refuses to encode."""
    if isinstance(value, str):
        return str.__str__(value)
    if isinstance(value, int):
        return int(value)
    raise TypeError(f"a value of type {type(value).__name__} cannot be part of a frame")


encode: Final = json.Encoder(enc_hook=_plain).encode


def raw(text: str | None) -> Raw | None:
    """Mark JSON text to be sent unchanged."""
    return None if text is None else Raw(text)
