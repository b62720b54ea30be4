"""Parses the messages that workers send, and turns their items into the domain's.

A message whose own structure is wrong raises `ProtocolError`, which ends the connection. A wrong value in an item
concerns only that item: a malformed id or token gives it the token `NO_TOKEN`, bad progress sets its `progress_fault`,
and anything else sets its `fault`.

A message is *sound* if it can be decoded as it is, and otherwise *damaged*. A task's data, such as half a character or
`NaN`, can damage it, but must not harm other tasks. So such an item is replaced by a *stand-in* without that data, and
the message is decoded again. What is still wrong then is the worker's own fault, and ends the connection.
"""

import json
import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, TypeVar, get_args

import msgspec
from msgspec import structs

from tasks_app.contract import worker_frames as frames
from tasks_app.contract.declarations import ID_PATTERN, Fault, Message, range_fault, value_faults
from tasks_app.contract.decoding import Malformed, decode, text_of
from tasks_app.contract.rulings import Report
from tasks_app.contract.version import VERSION
from tasks_app.contract.worker_frames import SUBPROTOCOL as SUBPROTOCOL
from tasks_app.contract.worker_frames import Drain as Drain
from tasks_app.contract.worker_frames import Heartbeat as Heartbeat
from tasks_app.contract.worker_frames import Inquire as Inquire
from tasks_app.contract.worker_frames import Resize as Resize
from tasks_app.errors import InvalidArgument, OrbitError
from tasks_app.instants import parse_rfc3339
from tasks_app.limits import JSON_DEPTH_MAX, MESSAGE_ITEMS_MAX
from tasks_app.rules.attempt_items import (
    NO_TASK_ID,
    NO_TOKEN,
    AttemptRef,
    Declaration,
    ErrorReport,
    FetchItem,
    FinishItem,
    Hold,
    Item,
    RenewItem,
    Snooze,
    StepEvent,
    StepItem,
    Wait,
)
from tasks_app.rules.inquiries import Call, Reply
from tasks_app.states import Finding, Policy
from tasks_app.wire.strict_json import (
    JsonValue,
    error_of,
    is_strict,
    parse_document,
    parse_leniently,
    refusal,
    storable,
)
from workers_app.protocol.closing import ProtocolError

T = TypeVar("T")

_ID: Final = re.compile(ID_PATTERN)
_POSITIVE_INTEGER: Final = re.compile(frames.TOKEN_PATTERN)
_FENCING_TOKEN_MAX: Final = 2**63 - 1
_ECHO_LENGTH_MAX: Final = 64  # of a malformed `attempt_id`, which the reply echoes and must keep short
_OUTCOMES: Final = {variant: Report(variant.__struct_config__.tag) for variant in get_args(frames.FinishItem)}
_decode_sound: Final[Callable[[str], frames.WorkerMessage]] = msgspec.json.Decoder(frames.WorkerMessage).decode

_ITEM_LEVELS: Final = 3  # the frame, its items and the item
_MEMBERS_MAX: Final = 64  # far more than a message or an item has; each one costs time
_ITEMS_WITH_DATA: Final[dict[str, Any]] = {
    "renew": frames.RenewItem,
    "log": frames.LogItem,
    "step": frames.StepItem,
    "finish": frames.FinishItem,
}
# All other members of an item come from its task.
_WORKERS_OWN: Final = {"seq", "attempt_id", "fencing_token", "next", "task_id", "inquiry_id", "finding"}
# The JSON that a stand-in has in place of each required member.
_REQUIRED_STAND_INS: Final = {"error": '{"code":"-","message":""}', "name": '"-"', "text": '""'}


class Capability(NamedTuple):
    handler: str
    handler_version: str


class Hello(frames.Hello):
    def capabilities(self) -> dict[Capability, Declaration]:
        return {
            Capability(one.handler, one.handler_version): Declaration(one.atomic, one.reconcile_after_ms)
            for one in self.handlers
        }

    def check_policy(self, policy: Policy) -> None:
        if policy == Policy.STRICT and self.normal_reserved_slots >= self.capacity:
            raise ProtocolError("normal_reserved_slots: must be less than capacity")
        if policy != Policy.STRICT and self.normal_reserved_slots:
            raise ProtocolError("normal_reserved_slots: must be 0 in an AGED namespace")


@dataclass(slots=True)
class LogItem(Item):
    text: str  # whole lines
    dropped: int  # the number of earlier lines that the worker has dropped


@dataclass
class Answer:
    seq: int
    reply: Reply


@dataclass
class _Batch[T]:
    seq: int
    items: tuple[T, ...]


class Start(_Batch[Item]): ...


class Release(_Batch[Item]): ...


class Renew(_Batch[RenewItem]): ...


class Step(_Batch[StepItem]): ...


class Fetch(_Batch[FetchItem]): ...


class Finish(_Batch[FinishItem]): ...


class Log(_Batch[LogItem]): ...


SequencedMessage = Heartbeat | Resize | Drain | Start | Renew | Step | Fetch | Finish | Release | Log | Inquire | Answer
ClientMessage = Hello | SequencedMessage


def parse_client_message(text: str) -> ClientMessage:
    return parse_sound(text) or parse_damaged(text)


def parse_sound(text: str) -> ClientMessage | None:
    """Returns None if the message needs the slower `parse_damaged`."""
    with suppress(InvalidArgument, msgspec.DecodeError, UnicodeError, RecursionError):
        frame = _decode_sound(text)
        if is_strict(text):  # msgspec accepts duplicate keys and deep nesting.
            return _message(frame, {})
    return None


def parse_damaged(text: str) -> ClientMessage:
    seq = None
    try:
        root = parse_leniently(text)
        seq = _readable_seq(root)
        return _message(*read_damaged(root))
    except InvalidArgument as error:
        raise ProtocolError(error.message, seq=seq) from None
    except Malformed as error:
        raise ProtocolError(refusal([fault.detail() for fault in error.faults]).message, seq=seq) from None


def _readable_seq(root: JsonValue) -> int | None:
    member = _members_of(root).get("seq")
    seq = int(member.raw) if member is not None and _POSITIVE_INTEGER.fullmatch(member.raw) else 0
    return seq if 1 <= seq <= frames.SEQ_MAX else None


def _message(frame: frames.WorkerMessage, faults: Mapping[int, Fault]) -> ClientMessage:
    """Converts a decoded frame. `faults` are those of the stand-ins, by item index."""
    if isinstance(frame, frames.Hello):
        _require_valid(value_faults(frame))
        _check_server_version(frame.min_server_version)
        return Hello(**msgspec.structs.asdict(frame))
    if seq_fault := range_fault("seq", frame.seq, 1, frames.SEQ_MAX):
        _require_valid([seq_fault])

    def items(read: Callable[[Any, OrbitError | None], T], sent: list[Any]) -> tuple[T, ...]:
        found = [value_faults(item) for item in sent]
        for index, fault in faults.items():
            found[index] = [fault]
        return tuple([read(item, error_of(own) if own else None) for item, own in zip(sent, found, strict=True)])

    match frame:
        case frames.Finish():
            return Finish(frame.seq, items(_finish_item, frame.items))
        case frames.Start():
            return Start(frame.seq, tuple([Item(_start_ref(item)) for item in frame.items]))
        case frames.Fetch():
            return Fetch(frame.seq, tuple([FetchItem(_ref(item), frame.cursor) for item in frame.items]))
        case frames.Renew():
            return Renew(frame.seq, items(_renew_item, frame.items))
        case frames.Release():
            return Release(frame.seq, tuple(map(_release_item, frame.items)))
        case frames.Step():
            return Step(frame.seq, items(_step_item, frame.items))
        case frames.Log():
            return Log(frame.seq, items(_log_item, frame.items))
        case frames.Answer():
            return Answer(frame.seq, _reply(frame, error_of([*faults.values()] or value_faults(frame))))
    _require_valid(value_faults(frame))
    return frame


def _require_valid(faults: list[Fault]) -> None:
    if faults:
        raise refusal([fault.detail() for fault in faults])


def _check_server_version(minimum: str | None) -> None:
    if minimum is None:
        return
    needed = [int(number) for number in minimum.split(".")]
    own = [int(number) for number in VERSION.split(".")[:2]]
    if own < needed:
        raise InvalidArgument.field("min_server_version", f"this server has version {VERSION}; upgrade the server")


def _ref(item: frames.HeldItem) -> AttemptRef:
    """Reads an item's attempt. The connection adds the task and the namespace later."""
    attempt_id, token = item.attempt_id, item.fencing_token
    if (
        _ID.fullmatch(attempt_id)
        and _POSITIVE_INTEGER.fullmatch(token)
        and (number := int(token)) <= _FENCING_TOKEN_MAX
    ):
        return AttemptRef(NO_TASK_ID, attempt_id, number, "")
    return AttemptRef(NO_TASK_ID, attempt_id[:_ECHO_LENGTH_MAX], NO_TOKEN, "")


def _start_ref(item: frames.StartItem) -> AttemptRef:
    ref = _ref(item)
    if item.steps_since is not None and _ID.fullmatch(item.steps_since):
        ref.steps_since = item.steps_since
    return ref


def _release_item(sent: frames.ReleaseItem) -> Item:
    ref = _ref(sent)
    ref.unsent = sent.unstarted  # Both names mean that the claim recorded a start, but the code never ran.
    return Item(ref)


def _renew_item(sent: frames.RenewItem, fault: OrbitError | None) -> RenewItem:
    if fault is not None or sent.progress is None:
        return RenewItem(_ref(sent), progress_fault=None if fault is None else fault.message)
    return RenewItem(_ref(sent), sent.progress.percent, sent.progress.message)


def _log_item(sent: frames.LogItem, fault: OrbitError | None) -> LogItem:
    """The answer to `log` has no items, so a fault is appended to the task's log."""
    text = storable(sent.text if sent.text.endswith("\n") else f"{sent.text}\n")
    if fault is None:
        return LogItem(_ref(sent), text, sent.dropped)
    return LogItem(_ref(sent), f"{text if sent.text else ''}[invalid log item: {fault.message}]\n", 0)


def _step_item(sent: frames.StepItem, fault: OrbitError | None) -> StepItem:
    item = StepItem(_ref(sent), sent.name, StepEvent(sent.__struct_config__.tag), fault=fault)
    if isinstance(sent, frames.StepDone):
        item.result, item.wait_kind = text_of(sent.result), sent.wait
        item.is_atomic = sent.atomic
    elif isinstance(sent, frames.StepBegun) and sent.reconcile is not None:
        item.reconcile_after_ms, item.reconcile_call = sent.reconcile.after_ms, text_of(sent.reconcile.call)
    return item


def _finish_item(sent: frames.FinishItem, fault: OrbitError | None) -> FinishItem:
    item = FinishItem(_ref(sent), _OUTCOMES[type(sent)])
    item.fault = fault
    if sent.next is not None:
        item.next = _start_ref(sent.next)
    if isinstance(sent, frames.Succeeded):
        item.result = text_of(sent.result) or "null"
        return item
    item.error = _error(sent.error)
    if isinstance(sent, frames.Failed):
        item.retryable, item.retry_requested = sent.retryable, sent.retry_requested
        item.retry_after_ms = sent.retry_after_ms
    elif isinstance(sent, frames.Canceled):
        item.has_undone = sent.undone
    elif isinstance(sent, frames.Waiting) and fault is None:
        _add_wait(item, sent)
    return item


def _add_wait(item: FinishItem, sent: frames.Waiting) -> None:
    item.postponed = sent.postponed
    if sent.snooze is not None:
        item.snooze = Snooze(sent.snooze.after_ms, None if sent.snooze.hold is None else Hold(sent.snooze.hold))
    if sent.wait is not None:
        try:
            # Any past time means now. A date before the year 1 (UTC) could not be written into the task's event.
            until = None if sent.wait.until is None else max(parse_rfc3339(sent.wait.until), 0)
        except ValueError as error:
            item.fault = InvalidArgument.field("wait.until", str(error))
        else:
            item.wait = Wait(until, tuple(sent.wait.signals or ()), bool(sent.wait.children))


def _reply(sent: frames.Answer, fault: OrbitError | None) -> Reply:
    call = Call.from_id(sent.inquiry_id)
    return Reply(sent.task_id, call, Finding(sent.finding), text_of(sent.result), _error(sent.error), fault)


def _error(sent: frames.ErrorReport | None) -> ErrorReport | None:
    return None if sent is None else ErrorReport(sent.code, sent.message, text_of(sent.details))


def read_damaged(root: JsonValue) -> tuple[frames.WorkerMessage, dict[int, Fault]]:
    """Returns the message, and the faults of its stand-ins by index."""
    members = _members_of(root)
    kind, items = _word(members.get("type")), members.get("items")
    text, faults = root.raw, {}
    if kind == "answer":
        text, fault = _repaired(root, frames.Answer, levels=1)
        faults = {0: fault} if fault else {}
    elif kind in _ITEMS_WITH_DATA and items is not None and items.kind == "array" and items.size <= MESSAGE_ITEMS_MAX:
        repairs = [_repaired(item, _ITEMS_WITH_DATA[kind], levels=_ITEM_LEVELS) for item in items.elements()]
        faults = {index: fault for index, (_, fault) in enumerate(repairs) if fault}
        text = _object(_texts(members) | {"items": f"[{','.join(item for item, _ in repairs)}]"})
    parse_document(text)  # raises for the duplicate keys and deep nesting that `decode` would accept
    return decode(text, frames.WorkerMessage), faults  # type: ignore[arg-type]


def _repaired(item: JsonValue, declaration: Any, *, levels: int) -> tuple[str, Fault | None]:
    """Returns the item's text if its data is sound, and otherwise its stand-in and the fault."""
    members = _members_of(item)
    variants: tuple[type[Message], ...] = get_args(declaration) or (declaration,)
    variant = next((one for one in variants if _has_tag_of(one, members)), None)
    if variant is None or not members:
        return item.raw, None

    texts = _texts(members)
    if variant is frames.LogItem and (lines := _word(members.get("text"))):
        texts["text"] = json.dumps(storable(lines))  # A log is worth keeping with a character replaced.
    data_names = {field.encode_name for one in variants for field in structs.fields(one)} - _WORKERS_OWN
    fault = _first_fault(variant, texts, depth_max=JSON_DEPTH_MAX - levels)
    if fault is not None:
        texts = {name: text for name, text in texts.items() if name not in data_names}
        required = data_names.intersection(field.encode_name for field in structs.fields(variant) if field.required)
        texts |= {name: _REQUIRED_STAND_INS[name] for name in required}
    return _object(texts), fault


def _first_fault(variant: type[Message], texts: Mapping[str, str], *, depth_max: int) -> Fault | None:
    tagging = variant.__struct_config__
    for name, text in texts.items():
        if name != tagging.tag_field and name not in variant.__struct_encode_fields__:
            return Fault(name, f"is not allowed with {tagging.tag_field} {tagging.tag}")
        try:
            parse_document(text, depth_max=depth_max)
        except InvalidArgument as error:
            return Fault(str(error.details[0]["field"]), str(error.details[0]["reason"])).at(name)
    try:
        decode(_object(texts), variant)
    except Malformed as error:
        return error.faults[0]
    return None


def _has_tag_of(variant: type[Message], members: Mapping[str, JsonValue]) -> bool:
    tagging = variant.__struct_config__
    return tagging.tag_field is None or _word(members.get(tagging.tag_field)) == tagging.tag


def _members_of(json_value: JsonValue) -> dict[str, JsonValue]:
    return json_value.members(count_max=_MEMBERS_MAX) if json_value.kind == "object" else {}


def _word(json_value: JsonValue | None) -> str:
    return json_value.text if json_value is not None and json_value.kind == "string" else ""


def _texts(members: Mapping[str, JsonValue]) -> dict[str, str]:
    return {name: member.raw for name, member in members.items()}


def _object(texts: Mapping[str, str]) -> str:
    return "{" + ",".join(f"{json.dumps(name)}:{text}" for name, text in texts.items()) + "}"
