"""Encodes and parses the messages that Orbit exchanges with storage nodes, and the frames that carry them.

Version 2 adds acknowledgements and operation ids. A legacy node rejects unknown fields, so no field may be added to
the frame types that it knows (0 to 9).

The server ignores unknown fields, because other node implementations add their own state to an entry. It does reject a
known name with a different spelling (`operationIDs`), or it would acknowledge a report that it has not understood.

A frame is `[type 1 byte][length 4 bytes, big endian][JSON, UTF-8]`. An unknown type or an excessive length is rejected
before any memory is used for the body.
"""

import json
import re
import struct
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Any, NamedTuple

from lifecycle_app import limits
from lifecycle_app.limits import FRAME_BYTES_MAX, FRAME_HEADER_BYTES
from lifecycle_app.states import AckResult, CommandAction, NodeStatus, StorageProtocol
from tasks_app.contract.declarations import printable_fault
from tasks_app.errors import InvalidArgument
from tasks_app.wire.strict_json import JsonValue, parse_document, parse_leniently, storable

PROTOCOL_VERSION = 2
RELIABLE_TASK_FEATURE = "reliable-task-v2"

# Nineteen digits are enough for any 64-bit signed integer.
_INTEGER = re.compile(r"-?(?:0|[1-9]\d{0,18})", re.ASCII)
_DECIMAL_GID = re.compile(r"[1-9]\d{0,18}", re.ASCII)
TOKEN_LENGTH_MAX = 512
OPERATION_ID_LENGTH_MAX = 128  # Orbit's ids have 32 digits. Another id matches nothing, but is no protocol error.
FEATURES_MAX = 64

_HEADER = struct.Struct(">BI")


@dataclass(frozen=True)
class Identity:
    name: str
    token: str = field(repr=False)  # it must not reach a log by way of a traceback


@dataclass(frozen=True)
class ReportedTask:
    gid: int
    status: NodeStatus | None = None
    progress: int | None = None  # percent
    deleted: bool = False
    error: str | None = None
    operation_id: str | None = None


@dataclass(frozen=True)
class TaskReport:
    """A node's report. `report_id` and `revision` are None for a legacy node, whose reports are not acknowledged."""

    report_id: str | None
    revision: int | None
    tasks: tuple[ReportedTask, ...]


@dataclass(frozen=True)
class Command:
    action: CommandAction
    gid: int
    name: str
    operation_id: str


def build_greeting(site_name: str) -> bytes:
    hello = _frame(FrameType.PROTOCOL_HELLO, protocolVersion=PROTOCOL_VERSION, features=[RELIABLE_TASK_FEATURE])
    return _frame(FrameType.IDENTITY, name=site_name, token="") + hello


def build_command(command: Command, protocol: StorageProtocol) -> bytes:
    gid, name, action = command.gid, command.name, command.action
    if protocol is StorageProtocol.V2:
        return _frame(FrameType.TASK_COMMAND, operationId=command.operation_id, action=action, gid=gid, name=name)
    if action is CommandAction.DOWNLOAD:
        return _frame(FrameType.DOWNLOAD_POST, gid=gid, name=name)
    return _frame(FrameType.DELETE_GALLERY, gid=gid)


def build_ack(report_id: str, result: AckResult) -> bytes:
    return _frame(FrameType.TASK_REPORT_ACK, reportId=report_id, result=result)


def _frame(frame_type: FrameType, **members: Any) -> bytes:
    return encode_frame(frame_type, json.dumps(members, ensure_ascii=False, separators=(",", ":")).encode())


def parse(frame: Frame) -> Identity | StorageProtocol | TaskReport:
    """Returns the message in a frame, or for a hello the protocol that the node speaks. Raises FrameRefused."""
    try:
        document = _document(frame.body)
        if document.kind != "object":
            raise _Invalid("is not a JSON object")
        return _PARSERS[frame.type](document)
    except InvalidArgument:
        rule = "is not strict JSON"  # the parser's message may quote a key, and received data must not be logged
    except _Invalid as invalid:
        rule = str(invalid)
    raise FrameRefused(f"frame type {int(frame.type)}: {rule}")


def _document(body: bytes) -> JsonValue:
    """Parses a frame's JSON, leniently if an entry of a report is not strict.

    An entry may have a title or an error that was cut inside a character. Refusing it would block all the node's other
    downloads, because the node sends its report again and again. The members that Orbit reads are still checked.
    """
    try:
        return parse_document(body, depth_max=limits.FRAME_JSON_DEPTH_MAX)
    except InvalidArgument as error:
        if not str(error.details[0]["field"]).startswith("galleryTasks["):
            raise
    return parse_leniently(body, depth_max=limits.FRAME_JSON_DEPTH_MAX)


class _Invalid(Exception):
    """The rule that a message breaks."""


class _Members:
    """Reads and checks the members of a JSON object.

    `known` lists the names that the message defines, only so that other spellings of them can be rejected.
    """

    def __init__(self, json_value: JsonValue, *known: str) -> None:
        self._members = json_value.members()
        if unknown := self._members.keys() - known:
            spellings = {_spelling(key) for key in unknown}
            if misspelled := [name for name in known if _spelling(name) in spellings]:
                raise _Invalid(f"has a field whose name is a different spelling of {misspelled[0]}")

    def has(self, key: str) -> bool:
        """Treats null as missing, because serialisers of other languages write unset members as null."""
        return key in self._members and self._members[key].kind != "null"

    def member(self, key: str, kind: str, what: str, *, size_max: int | None = None) -> JsonValue:
        json_value = self._members.get(key)
        if json_value is None or json_value.kind != kind or (size_max is not None and json_value.size > size_max):
            raise _Invalid(f"{key} must be {what}")
        return json_value

    def text(self, key: str, length_max: int) -> str:
        json_value = self._members.get(key)
        if json_value is None or json_value.kind != "string" or len(json_value.text) > length_max:
            raise _Invalid(f"{key} must be a string of at most {length_max} characters")
        return json_value.text

    def integer(self, key: str, minimum: int, maximum: int) -> int:
        digits = self.member(key, "number", "an integer").raw
        if _INTEGER.fullmatch(digits) is None:
            raise _Invalid(f"{key} must be an integer")
        if not minimum <= int(digits) <= maximum:
            raise _Invalid(f"{key} must be between {minimum} and {maximum}")
        return int(digits)


def _spelling(name: str) -> str:
    return name.replace("_", "").replace("-", "").casefold()


def _identity(document: JsonValue) -> Identity:
    members = _Members(document, "name", "token")
    name = members.text("name", limits.STORAGE_NODE_NAME_LENGTH_MAX)
    if printable_fault(name, length_max=limits.STORAGE_NODE_NAME_LENGTH_MAX):
        raise _Invalid("name is not a printable name")
    return Identity(name, members.text("token", TOKEN_LENGTH_MAX) if members.has("token") else "")


def _hello(document: JsonValue) -> StorageProtocol:
    members = _Members(document, "protocolVersion", "features")
    version = members.integer("protocolVersion", 0, limits.REVISION_MAX)
    features = members.member("features", "array", f"an array of at most {FEATURES_MAX} strings", size_max=FEATURES_MAX)
    if any(feature.kind != "string" for feature in features.elements()):
        raise _Invalid("features must be strings")
    has_feature = any(feature.text == RELIABLE_TASK_FEATURE for feature in features.elements())
    return StorageProtocol.V2 if version >= PROTOCOL_VERSION and has_feature else StorageProtocol.LEGACY


def _report(document: JsonValue) -> TaskReport:
    members = _Members(document, "reportId", "revision", "galleryTasks", "operationIds")
    report_id = members.text("reportId", limits.REPORT_ID_LENGTH_MAX)
    if not report_id or not report_id.isprintable():
        raise _Invalid("reportId must be 1 to 128 characters, none of them a control character")
    revision = members.integer("revision", 1, limits.REVISION_MAX)
    operation_ids = _operation_ids(members) if members.has("operationIds") else {}
    return TaskReport(report_id, revision, tuple(_reported_task(entry, operation_ids) for entry in _entries(members)))


def _legacy_status(document: JsonValue) -> TaskReport:
    tasks = []
    for entry in _entries(_Members(document, "galleryTasks")):
        if not entry.has("status"):
            raise _Invalid("an entry of galleryTasks has no status")
        tasks.append(ReportedTask(entry.integer("gid", limits.GID_MIN, limits.GID_MAX), _status(entry)))
    return TaskReport(None, None, tuple(tasks))


def _operation_ids(members: _Members) -> dict[int, str]:
    limit, operation_ids = limits.REPORT_TASKS_MAX, {}
    json_value = members.member("operationIds", "object", f"an object of at most {limit} members", size_max=limit)
    for key, value in json_value.members().items():
        if _DECIMAL_GID.fullmatch(key) is None or int(key) > limits.GID_MAX:
            raise _Invalid("a key of operationIds is not a gid in decimal")
        if value.kind != "string" or len(value.text) > OPERATION_ID_LENGTH_MAX:
            raise _Invalid("a value of operationIds is not an operation id")
        operation_ids[int(key)] = value.text
    return operation_ids


def _entries(members: _Members) -> Iterator[_Members]:
    limit = limits.REPORT_TASKS_MAX
    entries = members.member("galleryTasks", "array", f"an array of at most {limit} entries", size_max=limit)
    for json_value in entries.elements():
        if json_value.kind != "object":
            raise _Invalid("an entry of galleryTasks is not an object")
        yield _Members(json_value, "gid", "status", "progress", "deleted", "error")


def _reported_task(entry: _Members, operation_ids: dict[int, str]) -> ReportedTask:
    gid = entry.integer("gid", limits.GID_MIN, limits.GID_MAX)
    status = _status(entry) if entry.has("status") else None
    progress = entry.integer("progress", 0, 100) if entry.has("progress") else None
    deleted = entry.has("deleted") and entry.member("deleted", "boolean", "a boolean").boolean
    error = entry.member("error", "string", "a string").text if entry.has("error") else None
    # The text is stored as evidence, so what cannot be stored is replaced and its length is limited.
    error = error and storable(error)[: limits.NODE_ERROR_LENGTH_MAX]
    return ReportedTask(gid, status, progress, deleted, error, operation_ids.get(gid))


def _status(entry: _Members) -> NodeStatus:
    return NodeStatus(entry.integer("status", min(NodeStatus), max(NodeStatus)))


class FrameType(IntEnum):
    IDENTITY = 0
    DOWNLOAD_POST = 1
    DELETE_GALLERY = 2
    GALLERY_STATUS = 3
    LEGACY_4 = 4  # Types 4 to 9 are reserved. Orbit logs and ignores them.
    LEGACY_5 = 5
    LEGACY_6 = 6
    LEGACY_7 = 7
    LEGACY_8 = 8
    LEGACY_9 = 9
    PROTOCOL_HELLO = 10
    TASK_COMMAND = 11
    TASK_REPORT = 12
    TASK_REPORT_ACK = 13


_PARSERS: dict[FrameType, Callable[[JsonValue], Identity | StorageProtocol | TaskReport]] = {
    FrameType.IDENTITY: _identity,
    FrameType.GALLERY_STATUS: _legacy_status,
    FrameType.PROTOCOL_HELLO: _hello,
    FrameType.TASK_REPORT: _report,
}


class FrameRefused(Exception):
    """A fatal error in the stream. The message mentions only rules, types and lengths, never received data."""


class FrameTooLarge(FrameRefused):
    """The session closes with the reason OVERSIZE."""


class Frame(NamedTuple):
    type: FrameType
    body: bytes


LENGTHS_MAX: Mapping[FrameType, int] = dict.fromkeys(FrameType, FRAME_BYTES_MAX)


def encode_frame(frame_type: FrameType, body: bytes) -> bytes:
    if len(body) > FRAME_BYTES_MAX:
        raise ValueError(f"a frame of type {int(frame_type)} is limited to {FRAME_BYTES_MAX} bytes; got {len(body)}")
    return _HEADER.pack(frame_type, len(body)) + body


def read_header(data: bytes | bytearray, at: int, lengths_max: Mapping[FrameType, int]) -> tuple[FrameType, int]:
    """Returns a frame's type and length. `lengths_max` has the types that are accepted now, with their limits."""
    code, length = _HEADER.unpack_from(data, at)
    if code > max(FrameType):
        raise FrameRefused(f"frame type {code} is unknown")
    frame_type = FrameType(code)
    limit = lengths_max.get(frame_type)
    if limit is None:
        raise FrameRefused(f"frame type {code} is not accepted at this point")
    if length > limit:
        raise FrameTooLarge(f"frame type {code} declares {length} bytes; the limit is {limit}")
    return frame_type, length


class FrameDecoder:
    def __init__(self) -> None:
        self._buffer = bytearray()
        self._at = 0

    @property
    def buffered(self) -> int:
        return len(self._buffer) - self._at

    def feed(self, data: bytes) -> None:
        self._buffer += data

    def next_frame(self, lengths_max: Mapping[FrameType, int] = LENGTHS_MAX) -> Frame | None:
        if self.buffered < FRAME_HEADER_BYTES:
            return None
        frame_type, length = read_header(self._buffer, self._at, lengths_max)
        start = self._at + FRAME_HEADER_BYTES
        end = start + length
        if len(self._buffer) < end:
            return None
        body = bytes(self._buffer[start:end])
        self._at = end
        # Compact the buffer only when half of it is consumed, so that many small frames in one chunk cost linear time.
        if self._at * 2 >= len(self._buffer):
            del self._buffer[: self._at]
            self._at = 0
        return Frame(frame_type, body)


def check_whole(message: bytes) -> None:
    """Raises FrameRefused unless a WebSocket message consists of one or more whole frames."""
    at = 0
    while at < len(message):
        if len(message) - at < FRAME_HEADER_BYTES:
            raise FrameRefused("a message ends inside a frame header")
        _, length = read_header(message, at, LENGTHS_MAX)
        at += FRAME_HEADER_BYTES + length
    if at != len(message) or not message:
        raise FrameRefused("a message must contain one or more complete frames")
