"""Parses and validates the messages that workers send (`orbit.worker.v1`).

`parse_client_message` reads a frame's `type`, and `_READERS` has the function for the rest. Most messages have a list
of *items*, one for each attempt. Two kinds of fault are kept apart:

- A message that does not parse, or has the wrong structure, raises `ProtocolError`; the connection ends.
- A bad value concerns only its item. The item is marked, and the others are served as usual. A malformed id or
  token gives it the token `NO_TOKEN`, bad progress sets `progress_fault`, and any other bad value sets `fault`.
"""

import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final, Generic, NamedTuple, TypeVar

from tasks_app import limits
from tasks_app.errors import InvalidArgument, OrbitError, PayloadTooLarge, require_range
from tasks_app.ids import is_id
from tasks_app.rules import attempt_items
from tasks_app.rules.attempt_items import (
    NO_TOKEN,
    UNKNOWN_TASK,
    AttemptRef,
    Declaration,
    ErrorReport,
    FinishItem,
    Item,
    RenewItem,
    StepItem,
)
from tasks_app.rules.endings import Report
from tasks_app.rules.inquiries import Call, Reply
from tasks_app.shared.version import VERSION
from tasks_app.states import Finding, Policy
from tasks_app.wire.json_fields import Fields, read_array, read_identity, read_object, read_string
from tasks_app.wire.printable import printable_fault
from tasks_app.wire.strict_json import JsonNode, is_plain_string, parse_document, plain_integer
from workers_app.protocol.closing import ProtocolError

T = TypeVar("T")

SUBPROTOCOL: Final = "orbit.worker.v1"
PROTOCOL_VERSION: Final = 1
MINOR_VERSION_PATTERN: Final = r"^[0-9]{1,4}\.[0-9]{1,4}$"
SEQ_MAX: Final = 2**63 - 1
LOG_LINES_DROPPED_MAX: Final = 1_000_000
_FENCING_TOKEN: Final = re.compile(r"[1-9][0-9]{0,18}", re.ASCII)
_FENCING_TOKEN_MAX: Final = 2**63 - 1
_ECHO_LENGTH_MAX: Final = 64  # of a malformed `attempt_id`, which the reply echoes and must keep short
# The most common items skip the full validation, on a *fast path* (see `_items`). That path reads `JsonNode.plain`,
# a decoded JSON value in which each number is a string: a marker and its digits.
# This maps the strings for 0 to 100 to their integers, so one lookup both checks and converts a percentage.
_PERCENTS: Final = {plain_integer(percent): percent for percent in range(101)}
_REF_MEMBERS: Final = ("attempt_id", "fencing_token")
_REF_MEMBER_SET: Final = frozenset(_REF_MEMBERS)
_FINISH_MEMBERS: Final = _REF_MEMBER_SET | {"outcome"}
_OPTIONAL_MEMBERS: Final = {"resize": ("reserve",), "answer": ("result", "error")}  # by type of message

# The members of a `finish` item that depend on its outcome.
_REPORT_MEMBERS: Final = (
    *("postponed", "result", "error", "retryable", "retry_requested", "retry_after_ms"),
    *("wait", "snooze"),
)
_HOLDS: Final = {hold.value: hold for hold in attempt_items.Hold}
# For each outcome that a worker may report: the member that it requires, and those that it allows.
_OUTCOME_MEMBERS: Final = {
    Report.SUCCEEDED: (None, {"result"}),
    Report.FAILED: ("error", {"error", "retryable", "retry_requested", "retry_after_ms"}),
    Report.CANCELED: (None, {"error"}),
    Report.UNKNOWN: ("error", {"error"}),
    Report.WAITING: ("wait", {"wait", "error", "postponed"}),
    Report.LEASE_ENDED: ("error", {"error"}),
}
_OUTCOMES: Final = {outcome.value: outcome for outcome in _OUTCOME_MEMBERS}
# For each finding of an inquiry: the member that it requires, and those that it allows.
_FINDING_MEMBERS: Final[dict[Finding, tuple[str | None, set[str]]]] = {
    Finding.DONE: (None, {"result"}),
    Finding.NOT_DONE: (None, set()),
    Finding.FAILED: ("error", {"error"}),
    Finding.UNDECIDED: (None, {"error"}),
}
_HELLO_FLAGS: Final = ("resource_keys", "start_on_offer", "steps", "logs", "late_results", "inquiries")


class Capability(NamedTuple):
    """A handler and its version, which a worker supports or a task requires. Compared byte for byte."""

    handler: str
    handler_version: str


@dataclass(frozen=True)
class Hello:
    """A worker's first message: who it is, and which tasks and features it supports."""

    worker_name: str
    capacity: int
    queue_ids: tuple[str, ...]
    handlers: tuple[Capability, ...]
    resource_keys: bool  # accepts tasks that have a resource key
    normal_reserved_slots: int  # under STRICT, the slots that tasks with a priority above 0 may not use
    session_id: str | None  # the session to resume
    sdk: str | None
    start_on_offer: bool = False  # runs every offered task immediately
    steps: bool = False  # supports recorded steps
    logs: bool = False  # can send its handlers' log output
    late_results: bool = False  # its late successes may resolve UNKNOWN tasks
    inquiries: bool = False  # answers inquiries
    # The handlers that are atomic or have a reconcile function, so that the worker can answer inquiries about them.
    declarations: Mapping[Capability, Declaration] = field(default_factory=dict)

    def check_policy(self, policy: Policy) -> None:
        """Raises ProtocolError if `normal_reserved_slots` does not fit the namespace's policy."""
        if policy == Policy.STRICT and self.normal_reserved_slots >= self.capacity:
            raise ProtocolError("normal_reserved_slots: must be less than capacity")
        if policy != Policy.STRICT and self.normal_reserved_slots:
            raise ProtocolError("normal_reserved_slots: must be 0 in an AGED namespace")


@dataclass(slots=True)
class LogItem(Item):
    text: str  # whole lines
    dropped: int  # the number of earlier lines that the worker dropped


@dataclass
class Heartbeat:
    seq: int


@dataclass
class Resize:
    seq: int
    capacity: int
    reserve: int = 0  # the part of `capacity` that is beyond the worker's slots


@dataclass
class Drain:
    seq: int


@dataclass
class Inquire:
    """Asks for the next inquiry that the worker can answer."""

    seq: int


@dataclass
class Answer:
    """The worker's finding for an inquiry."""

    seq: int
    reply: Reply


@dataclass
class _Batch(Generic[T]):
    """A message with one item for each attempt. Its answer repeats `seq`."""

    seq: int
    items: tuple[T, ...]


class Start(_Batch[Item]): ...


class Release(_Batch[Item]): ...


class Renew(_Batch[RenewItem]): ...


class Step(_Batch[StepItem]): ...


class Finish(_Batch[FinishItem]): ...


class Log(_Batch[LogItem]): ...


SequencedMessage = Heartbeat | Resize | Drain | Start | Renew | Step | Finish | Release | Log | Inquire | Answer
ClientMessage = Hello | SequencedMessage

# For each type of message but `hello`: its members besides `type` and `seq`, and how it is read.
_READERS: Final[dict[str, tuple[tuple[str, ...], Callable[[int, Fields], SequencedMessage]]]] = {
    "heartbeat": ((), lambda seq, fields: Heartbeat(seq)),
    "drain": ((), lambda seq, fields: Drain(seq)),
    "resize": (("capacity",), lambda seq, fields: _resize(seq, fields)),
    "start": (("items",), lambda seq, fields: Start(seq, _items(fields, _bare_item, _fast_bare_item))),
    "release": (("items",), lambda seq, fields: Release(seq, _items(fields, _release_item, _fast_bare_item))),
    "renew": (("items",), lambda seq, fields: Renew(seq, _items(fields, _renew_item, _fast_renew_item))),
    "finish": (("items",), lambda seq, fields: Finish(seq, _items(fields, _finish_item, _fast_finish_item))),
    "step": (("items",), lambda seq, fields: Step(seq, _items(fields, _step_item))),
    "log": (("items",), lambda seq, fields: Log(seq, _items(fields, _log_item))),
    "inquire": ((), lambda seq, fields: Inquire(seq)),
    "answer": (("task_id", "inquiry_id", "finding"), lambda seq, fields: Answer(seq, _reply(fields))),
}


def parse_client_message(text: str) -> ClientMessage:
    """Parses the message in a text frame. Raises ProtocolError."""
    seq: int | None = None
    try:
        node = parse_document(text)
        if node.kind != "object":
            raise InvalidArgument("must be an object")
        fields = Fields(node, node.members())
        with suppress(InvalidArgument):  # read first, so that an error can refer to the message
            seq = _seq(fields)
        kind = fields.string("type")
        if kind == "hello":
            return _hello(node)
        if kind is None or kind not in _READERS:
            raise InvalidArgument.field("type", "is required" if kind is None else "is not a known message type")
        members, read = _READERS[kind]
        seq = seq or _seq(fields)  # If `seq` could not be read above, this raises the suppressed error.
        optional = _OPTIONAL_MEMBERS.get(kind, ())
        return read(seq, read_object(node, required=("type", "seq", *members), optional=optional))
    except InvalidArgument as fault:
        raise ProtocolError(fault.message, seq=seq) from None


def _seq(fields: Fields) -> int:
    if "seq" not in fields:
        raise InvalidArgument.field("seq", "is required")
    return _integer(fields, "seq", 1, SEQ_MAX)


def _hello(node: JsonNode) -> Hello:
    fields = read_object(
        node,
        required=("type", "protocol", "worker_name", "capacity", "queues", "handlers"),
        optional=("normal_reserved_slots", "session_id", "sdk", "min_server_version", *_HELLO_FLAGS),
    )
    if fields.required_integer("protocol") != PROTOCOL_VERSION:
        raise InvalidArgument.field("protocol", f"must be {PROTOCOL_VERSION}")
    _check_server_version(fields.string("min_server_version"))
    elements = fields.required_elements("queues", at_least=1, at_most=limits.HELLO_QUEUES_MAX)
    queues = tuple(map(read_string, elements))
    for element in elements:
        read_identity(element)  # Raises unless it is an id.
    elements = fields.required_elements("handlers", at_least=1, at_most=limits.HELLO_HANDLERS_MAX)
    entries = list(map(_handler, elements))
    handlers = tuple(capability for capability, _ in entries)
    # A declaration has a kind only if the handler is atomic or has a reconcile function.
    declarations = {capability: declared for capability, declared in entries if declared.kind is not None}
    if declarations and not fields.boolean("inquiries"):
        raise InvalidArgument.field("inquiries", "must be true if a handler has atomic or reconcile_after_ms")
    if len(set(queues)) != len(queues):
        raise InvalidArgument.field("queues", "must not list a queue twice")
    if len(set(handlers)) != len(handlers):
        raise InvalidArgument.field("handlers", "must not list the same handler and version twice")
    return Hello(
        normal_reserved_slots=_integer(fields, "normal_reserved_slots", 0, limits.CAPACITY_MAX),
        worker_name=_printable(fields, "worker_name"),
        capacity=_integer(fields, "capacity", limits.CAPACITY_MIN, limits.CAPACITY_MAX),
        queue_ids=queues,
        handlers=handlers,
        resource_keys=fields.boolean("resource_keys") or False,
        start_on_offer=fields.boolean("start_on_offer") or False,
        steps=fields.boolean("steps") or False,
        logs=fields.boolean("logs") or False,
        late_results=fields.boolean("late_results") or False,
        inquiries=fields.boolean("inquiries") or False,
        declarations=declarations,
        session_id=fields.identity("session_id"),
        sdk=_printable(fields, "sdk", limits.SDK_NAME_LENGTH_MAX) if fields.string("sdk") else None,
    )


def _check_server_version(minimum: str | None) -> None:
    """Refuses a worker that needs a newer server, before it is offered a task."""
    if minimum is None:
        return
    if not re.fullmatch(MINOR_VERSION_PATTERN, minimum):
        raise InvalidArgument.field("min_server_version", "must be a major and a minor version, such as 2.0")
    needed = [int(number) for number in minimum.split(".")]
    own = [int(number) for number in VERSION.split(".")[:2]]
    if own < needed:
        raise InvalidArgument.field("min_server_version", f"this server has version {VERSION}; upgrade the server")


def _resize(seq: int, fields: Fields) -> Resize:
    capacity = _integer(fields, "capacity", 0, limits.CAPACITY_MAX)
    return Resize(seq, capacity, _integer(fields, "reserve", 0, capacity))


def _handler(node: JsonNode) -> tuple[Capability, Declaration]:
    """Reads one of the handlers in `hello`, and how it can find out whether an interrupted attempt took effect."""
    fields = read_object(node, required=Capability._fields, optional=("atomic", "reconcile_after_ms"))
    is_atomic, after_ms = fields.boolean("atomic") or False, fields.integer("reconcile_after_ms")
    require_range(fields.path("reconcile_after_ms"), after_ms, 0, limits.RECONCILE_AFTER_MS_MAX)
    if is_atomic and after_ms is not None:
        raise InvalidArgument.field(fields.path("reconcile_after_ms"), "is not allowed with atomic")
    capability = Capability(_printable(fields, "handler"), _printable(fields, "handler_version"))
    return capability, Declaration(is_atomic, after_ms)


def _reply(fields: Fields) -> Reply:
    """Reads an `answer`: what the worker has found out about an interrupted attempt."""
    task_id, inquiry_id = (read_identity(fields.required_node(name)) for name in ("task_id", "inquiry_id"))
    finding, result, error = _choice(fields, "finding", Finding.__members__), _raw(fields, "result"), _error(fields)
    required, allowed = _FINDING_MEMBERS[finding]
    fault = _combination_fault(f"finding {finding}", required, allowed, fields) or _bounds_fault(result, error)
    return Reply(task_id, Call.from_id(inquiry_id), finding, result, error, fault)


def _items(
    fields: Fields, read: Callable[[JsonNode], T], read_fast: Callable[[Any], T | None] = lambda value: None
) -> tuple[T, ...]:
    """Parses the items of a message.

    `read_fast` is a fast path for the common valid form, at a fifth of the cost. `read` handles all other items and
    reports their errors.
    """
    member = fields.required_node("items")
    if member.kind == "array" and 1 <= member.size <= limits.MESSAGE_ITEMS_MAX:
        parsed = tuple(filter(None, map(read_fast, member.plain)))
        if len(parsed) == member.size:  # The fast path has accepted every item.
            return parsed
    elements = read_array(member, at_least=1, at_most=limits.MESSAGE_ITEMS_MAX)
    return tuple(read_fast(element.plain) or read(element) for element in elements)


# -- Fast path for common items. Each function takes a decoded JSON value, and returns None for any other form.


def _fast_ref(value: Any, members: frozenset[str], *optional: str) -> AttemptRef | None:
    """Reads the attempt of an item that has exactly `members`, apart from the `optional` ones."""
    if type(value) is not dict or value.keys() - optional != members:
        return None
    attempt_id, token = value["attempt_id"], value["fencing_token"]
    if not is_id(attempt_id) or type(token) is not str:
        return None
    number = _token(token)
    # The connection fills in the task and the namespace later.
    return None if number == NO_TOKEN else AttemptRef(UNKNOWN_TASK, attempt_id, number, "")


def _fast_bare_item(value: Any) -> Item | None:
    ref = _fast_ref(value, _REF_MEMBER_SET)
    return None if ref is None else Item(ref)


def _fast_renew_item(value: Any) -> RenewItem | None:
    ref = _fast_ref(value, _REF_MEMBER_SET, "progress")
    if ref is None:
        return None
    if "progress" not in value:
        return RenewItem(ref)
    progress = value["progress"]
    if type(progress) is not dict or progress.keys() - {"message"} != {"percent"}:
        return None
    percent, message = _PERCENTS.get(str(progress["percent"])), progress.get("message", "")
    if percent is None or not is_plain_string(message) or _text_fault(message, limits.PROGRESS_MESSAGE_LENGTH_MAX):
        return None
    return RenewItem(ref, percent, progress.get("message"))


def _fast_finish_item(value: Any) -> FinishItem | None:
    """Reads a success whose result is missing or null. Any other result needs its exact text."""
    ref = _fast_ref(value, _FINISH_MEMBERS, "result", "next")
    if ref is None or value["outcome"] != Report.SUCCEEDED or value.get("result") is not None:
        return None
    if "next" not in value:  # `next` names a reservation that takes over the finished attempt's slot.
        return FinishItem(ref, Report.SUCCEEDED, "null")
    next_attempt = _fast_ref(value["next"], _REF_MEMBER_SET)
    return None if next_attempt is None else FinishItem(ref, Report.SUCCEEDED, "null", next=next_attempt)


# -- Full validation


def _ref(fields: Fields) -> AttemptRef:
    """Reads an item's attempt id and fencing token. The connection adds the task and the namespace later."""
    attempt_id, token = _text(fields.required_node("attempt_id")), _text(fields.required_node("fencing_token"))
    fencing_token = _token(token) if is_id(attempt_id) else NO_TOKEN
    return AttemptRef(UNKNOWN_TASK, attempt_id[:_ECHO_LENGTH_MAX], fencing_token, namespace_id="")


def _token(text: str) -> int:
    """Returns a fencing token as a number, or NO_TOKEN if Orbit cannot have issued it."""
    token = int(text) if _FENCING_TOKEN.fullmatch(text) else NO_TOKEN
    return token if token <= _FENCING_TOKEN_MAX else NO_TOKEN


def _bare_item(node: JsonNode) -> Item:
    """Reads an item that only names an attempt."""
    return Item(_ref(read_object(node, required=_REF_MEMBERS)))


def _release_item(node: JsonNode) -> Item:
    fields = read_object(node, required=_REF_MEMBERS, optional=("unstarted",))
    ref = _ref(fields)
    # `unstarted` means that the claim has started the attempt, but the worker never ran it. The server treats that like
    # an offer that it never sent.
    ref.unsent = fields.boolean("unstarted") or False
    return Item(ref)


def _renew_item(node: JsonNode) -> RenewItem:
    fields = read_object(node, required=_REF_MEMBERS, optional=("progress",))
    ref = _ref(fields)
    progress = fields.object("progress", required=("percent",), optional=("message",))
    if progress is None:
        return RenewItem(ref)
    percent = progress.required_integer("percent")
    message = _text(progress.required_node("message")) if "message" in progress else None
    if not 0 <= percent <= 100:
        return RenewItem(ref, progress_fault="progress.percent must be 0 to 100")
    if reason := _text_fault(message or "", limits.PROGRESS_MESSAGE_LENGTH_MAX):
        return RenewItem(ref, progress_fault=f"progress.message {reason}")
    return RenewItem(ref, percent, message)


def _log_item(node: JsonNode) -> LogItem:
    """Parses a log item. Text that is too long is accepted, and the log keeps its end."""
    fields = read_object(node, required=(*_REF_MEMBERS, "text"), optional=("dropped",))
    ref, dropped = _ref(fields), _integer(fields, "dropped", 0, LOG_LINES_DROPPED_MAX)
    text = _text(fields.required_node("text")).replace("\0", "\ufffd")
    return LogItem(ref, text if text.endswith("\n") else f"{text}\n", dropped)


def _step_item(node: JsonNode) -> StepItem:
    fields = read_object(node, required=(*_REF_MEMBERS, "name", "event"), optional=("result", "reconcile"))
    ref, name = _ref(fields), _text(fields.required_node("name"))
    item = StepItem(ref, name, _choice(fields, "event", attempt_items.StepEvent.__members__), _raw(fields, "result"))
    if reconcile := fields.object("reconcile", required=("after_ms",), optional=("call",)):
        item.reconcile_after_ms, item.reconcile_call = reconcile.required_integer("after_ms"), _raw(reconcile, "call")
    item.fault = _step_fault(item, has_reconcile=reconcile is not None)
    return item


def _step_fault(item: StepItem, *, has_reconcile: bool) -> OrbitError | None:
    """Returns the first reason to refuse a step's item, or None if it is valid."""
    if reason := printable_fault(item.name, length_max=limits.NAME_LENGTH_MAX):
        return InvalidArgument.field("name", reason)
    if item.name.startswith(limits.SIGNAL_PREFIX):
        return InvalidArgument.field("name", f"must not begin with {limits.SIGNAL_PREFIX}")
    if item.result is not None and item.event is not attempt_items.StepEvent.DONE:
        return InvalidArgument.field("result", f"is not allowed with event {item.event.value}")
    if has_reconcile and item.event is not attempt_items.StepEvent.BEGUN:
        return InvalidArgument.field("reconcile", f"is not allowed with event {item.event.value}")
    if not 0 <= (item.reconcile_after_ms or 0) <= limits.RECONCILE_AFTER_MS_MAX:
        return InvalidArgument.field("reconcile.after_ms", f"must be 0 to {limits.RECONCILE_AFTER_MS_MAX}")
    if _size(item.reconcile_call) > limits.RECONCILE_CALL_BYTES_MAX:
        return InvalidArgument.field("reconcile.call", f"must be at most {limits.RECONCILE_CALL_BYTES_MAX} bytes")
    return None


def _finish_item(node: JsonNode) -> FinishItem:
    """Reads an attempt's outcome. `item.fault` is set if the members do not suit the outcome or break a limit."""
    fields = read_object(node, required=(*_REF_MEMBERS, "outcome"), optional=(*_REPORT_MEMBERS, "next"))
    item = FinishItem(_ref(fields), _choice(fields, "outcome", _OUTCOMES), _raw(fields, "result"))
    if item.outcome is Report.SUCCEEDED and item.result is None:
        item.result = "null"
    item.error = _error(fields)
    item.retryable = fields.boolean("retryable") is not False
    item.retry_requested = fields.boolean("retry_requested") or False
    item.retry_after_ms = fields.integer("retry_after_ms")
    wait_fault = None
    wait = fields.object("wait", optional=("until", "signals", "children"))
    if wait is not None:
        item.wait, wait_fault = _wait(wait)
    item.postponed = fields.boolean("postponed") or False
    # `error` makes the wait a retry, and `postponed` a delay by the worker. Both can only wait until a time.
    waits_for_others = item.wait is not None and (item.wait.signals or item.wait.children)
    if waits_for_others and (item.error or item.postponed):
        wait_fault = InvalidArgument.field("wait", "must have only until if the item has error or postponed")
    if next_attempt := fields.object("next", required=_REF_MEMBERS):
        item.next = _ref(next_attempt)
    if item.outcome is Report.WAITING:
        snooze = fields.object("snooze", required=("after_ms",), optional=("hold",))
        if snooze:  # A snooze replaces `wait`, and allows no other member of a report.
            hold = _choice(snooze, "hold", _HOLDS) if "hold" in snooze else None
            item.snooze = attempt_items.Snooze(snooze.required_integer("after_ms"), hold)
            item.fault = _snooze_fault(item.snooze, fields)
            return item
    item.fault = (
        _combination_fault(f"outcome {item.outcome}", *_OUTCOME_MEMBERS[item.outcome], fields)
        or wait_fault
        or _bounds_fault(item.result, item.error, item.retry_after_ms)
    )
    return item


def _error(fields: Fields) -> ErrorReport | None:
    if error := fields.object("error", required=("code", "message"), optional=("details",)):
        code, message = _text(error.required_node("code")), _text(error.required_node("message"))
        return ErrorReport(code, message, _raw(error, "details"))
    return None


def _wait(wait: Fields) -> tuple[attempt_items.Wait | None, OrbitError | None]:
    """Parses what a task waits for. Returns `(wait, None)`, or `(None, fault)` if a value is not allowed."""
    if not wait.names():
        return None, InvalidArgument.field("wait", "must specify what to wait for: until, signals or children")
    until, signals = wait.instant("until"), wait.node_of("signals")
    names: tuple[str, ...] = ()
    if signals is not None:
        # Accept an array of any length here, so that a wrong length refuses only the item and not the whole message.
        actual_length = signals.size if signals.kind == "array" else 0
        names = tuple(map(_text, read_array(signals, at_most=actual_length)))
        if not 1 <= len(names) <= limits.WAIT_SIGNALS_MAX:
            return None, InvalidArgument.field("wait.signals", f"must have 1 to {limits.WAIT_SIGNALS_MAX} elements")
        for index, name in enumerate(names):
            if reason := printable_fault(name, length_max=limits.SIGNAL_NAME_LENGTH_MAX):
                return None, InvalidArgument.field(f"wait.signals[{index}]", reason)
    children = wait.boolean("children")
    if children is False:
        return None, InvalidArgument.field("wait.children", "must be true")
    return attempt_items.Wait(until, names, children is True), None


def _snooze_fault(snooze: attempt_items.Snooze, fields: Fields) -> OrbitError | None:
    if not 0 <= snooze.after_ms <= limits.HORIZON_MS_MAX:
        return InvalidArgument.field("snooze.after_ms", f"must be 0 to {limits.HORIZON_MS_MAX}")
    return _combination_fault("snooze", None, {"snooze"}, fields)


def _combination_fault(case: str, required: str | None, allowed: set[str], fields: Fields) -> OrbitError | None:
    """Returns the fault if a report lacks the member `required`, or has one that is not `allowed`.

    `case` names the kind of report in the error message, such as "outcome FAILED".
    """
    for name in _REPORT_MEMBERS:
        if name in fields and name not in allowed:
            return InvalidArgument.field(name, f"is not allowed with {case}")
    if required is not None and required not in fields:
        return InvalidArgument.field(required, f"is required with {case}")
    return None


def _bounds_fault(
    result: str | None, error: ErrorReport | None, retry_after_ms: int | None = None
) -> OrbitError | None:
    """Returns the fault if a report's result, error or delay is outside its limits."""
    if _size(result) > limits.RESULT_BYTES_MAX:
        return PayloadTooLarge(f"result: must be at most {limits.RESULT_BYTES_MAX} bytes")
    if error is not None:
        if reason := printable_fault(error.code, length_max=limits.ERROR_CODE_LENGTH_MAX):
            return InvalidArgument.field("error.code", reason)
        if reason := _text_fault(error.message, limits.ERROR_MESSAGE_LENGTH_MAX):
            return InvalidArgument.field("error.message", reason)
        if _size(error.details) > limits.ERROR_DETAILS_BYTES_MAX:
            return PayloadTooLarge(f"error.details: must be at most {limits.ERROR_DETAILS_BYTES_MAX} bytes")
    if not 0 <= (retry_after_ms or 0) <= limits.HORIZON_MS_MAX:
        return InvalidArgument.field("retry_after_ms", f"must be 0 to {limits.HORIZON_MS_MAX}")
    return None


# -- Members


def _size(raw: str | None) -> int:
    """Returns the size of JSON text in bytes."""
    if raw is None:
        return 0
    return len(raw) if raw.isascii() else len(raw.encode())


def _raw(fields: Fields, name: str) -> str | None:
    """Returns the JSON text of a member exactly as it was sent, or None if it is absent."""
    return fields.required_node(name).raw if name in fields else None


def _text(node: JsonNode) -> str:
    """Reads a string. Unlike `read_string`, it allows U+0000, so a traceback with one does not close the connection."""
    return node.text if node.kind == "string" else read_string(node)  # `read_string` raises the usual error.


def _text_fault(text: str, length_max: int) -> str | None:
    if len(text) > length_max:
        return f"must be at most {length_max} characters long"
    return "must not contain U+0000" if "\0" in text else None


def _integer(fields: Fields, name: str, minimum: int, maximum: int) -> int:
    """Reads an integer that must be in this range. Returns 0 if the member is absent."""
    value = fields.integer(name)
    require_range(fields.path(name), value, minimum, maximum)
    return value or 0


def _choice(fields: Fields, name: str, choices: Mapping[str, T]) -> T:
    word = fields.required_string(name)
    if word not in choices:
        raise InvalidArgument.field(fields.path(name), f"must be one of {', '.join(choices)}")
    return choices[word]


def _printable(fields: Fields, name: str, length_max: int = limits.NAME_LENGTH_MAX) -> str:
    text = fields.required_string(name)
    if reason := printable_fault(text, length_max=length_max):
        raise InvalidArgument.field(fields.path(name), reason)
    return text
