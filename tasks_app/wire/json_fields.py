"""Reads typed members from strict JSON documents, for HTTP bodies and WebSocket messages.

Everything refused here is a *structural* fault: unknown and missing members, JSON types, `null`, the
encodings of ids and times. Ranges, lengths, characters and enums are checked by the caller.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Final, TypeVar

from tasks_app.errors import Detail, InvalidArgument, PayloadTooLarge
from tasks_app.ids import is_id
from tasks_app.instants import parse_rfc3339
from tasks_app.shared.declarations import Fault, Message, value_faults
from tasks_app.shared.decoding import Malformed, decode
from tasks_app.wire.strict_json import JsonNode, child_path

T = TypeVar("T")
M = TypeVar("M", bound=Message)
# An integer with more digits is far outside every range of Orbit: 64-bit columns end at 19 digits.
_INTEGER_DIGITS_MAX: Final = 30
_UNKNOWN_FIELDS_REPORTED_MAX: Final = 20


def read_structure(node: JsonNode, declaration: type[T]) -> T:
    """Returns the node as the declared type, without checking its values. Raises InvalidArgument."""
    try:
        return decode(node.raw, declaration, node.path)
    except Malformed as error:
        raise refusal([fault.detail() for fault in error.faults]) from None


def read_message(node: JsonNode, declaration: type[M]) -> M:
    """Returns the node as a valid message. Raises InvalidArgument or PayloadTooLarge."""
    message = read_structure(node, declaration)
    if error := error_of(value_faults(message, node.path)):
        raise error
    return message


def error_of(faults: Sequence[Fault]) -> InvalidArgument | PayloadTooLarge | None:
    """Returns one error for these faults, if there are any. A value that is too large is reported alone."""
    for fault in faults:
        if fault.is_too_large:
            return PayloadTooLarge(f"{fault.field}: {fault.reason}", details=[fault.detail()])
    return refusal([fault.detail() for fault in faults]) if faults else None


class Fields:
    """The members of one object, read by name and type. An absent member is read as None.

    The `required_…` methods are for members that `read_object` was told to require.
    """

    def __init__(self, node: JsonNode, members: dict[str, JsonNode]) -> None:
        self.node = node
        self._members = members

    def __contains__(self, name: str) -> bool:
        return name in self._members

    def names(self) -> frozenset[str]:
        return frozenset(self._members)

    def path(self, name: str) -> str:
        return child_path(self.node.path, name)

    def is_null(self, name: str) -> bool:
        """True if the member was sent as `null`: for the few fields where that means something."""
        return name in self._members and self._members[name].kind == "null"

    def node_of(self, name: str) -> JsonNode | None:
        """Returns the member whatever its type, even if it is `null`."""
        return self._members.get(name)

    def string(self, name: str) -> str | None:
        return read_string(self._members[name]) if name in self._members else None

    def integer(self, name: str) -> int | None:
        return read_integer(self._members[name]) if name in self._members else None

    def boolean(self, name: str) -> bool | None:
        if (node := self._members.get(name)) is None:
            return None
        _require(node, "boolean", "must be true or false")
        return node.boolean

    def identity(self, name: str) -> str | None:
        """Reads an Orbit id (32 hex digits)."""
        return read_identity(self._members[name]) if name in self._members else None

    def instant(self, name: str) -> int | None:
        """Reads an RFC 3339 timestamp, and returns it as microseconds since the epoch."""
        text = self.string(name)
        try:
            return None if text is None else parse_rfc3339(text)
        except ValueError as fault:
            raise InvalidArgument.field(self.path(name), str(fault)) from None

    def object(self, name: str, *, required: Collection[str] = (), optional: Collection[str] = ()) -> Fields | None:
        member = self._members.get(name)
        return None if member is None else read_object(member, required=required, optional=optional)

    def elements(self, name: str, *, at_least: int = 0, at_most: int) -> list[JsonNode] | None:
        member = self._members.get(name)
        return None if member is None else read_array(member, at_least=at_least, at_most=at_most)

    def required_node(self, name: str) -> JsonNode:
        return self._members[name]

    def required_string(self, name: str) -> str:
        return read_string(self._members[name])

    def required_integer(self, name: str) -> int:
        return read_integer(self._members[name])

    def required_identity(self, name: str) -> str:
        return read_identity(self._members[name])

    def required_elements(self, name: str, *, at_least: int = 0, at_most: int) -> list[JsonNode]:
        return read_array(self._members[name], at_least=at_least, at_most=at_most)


def read_object(node: JsonNode, *, required: Collection[str] = (), optional: Collection[str] = ()) -> Fields:
    """Reads an object that may have only the given members. Reports unknown and missing members in one error."""
    _require(node, "object", "must be an object")
    keys, known = node.keys(), {*required, *optional}
    unknown = [key for key in keys if key not in known]
    faults = [(key, _unknown(key, known)) for key in unknown[:_UNKNOWN_FIELDS_REPORTED_MAX]]
    faults += [(name, "is required") for name in required if name not in keys]
    if faults:
        raise refusal([{"field": child_path(node.path, name), "reason": reason} for name, reason in faults])
    return Fields(node, node.members())


def read_array(node: JsonNode, *, at_least: int = 0, at_most: int) -> list[JsonNode]:
    _require(node, "array", "must be an array")
    if not at_least <= node.size <= at_most:
        reason = f"must have {at_least} to {at_most} elements"
        raise InvalidArgument.field(node.path, reason, minimum=at_least, maximum=at_most)
    return node.elements()


def read_string(node: JsonNode) -> str:
    """Reads a string that Orbit interprets, and so must not contain U+0000."""
    _require(node, "string", "must be a string")
    if "\0" in node.text:
        raise InvalidArgument.field(node.path, "must not contain U+0000")
    return node.text


def read_integer(node: JsonNode) -> int:
    """Reads an integer without a point, exponent or quotes.

    A huge integer is returned as ±10**30, which every range check refuses. `int` would raise for thousands of digits.
    """
    _require(node, "number", "must be an integer")
    written = node.raw
    if not written.lstrip("-").isdigit():
        raise InvalidArgument.field(node.path, "must be an integer, written without a decimal point or exponent")
    if len(written) > _INTEGER_DIGITS_MAX + 1:  # One more character allows for a minus sign.
        return -(10**_INTEGER_DIGITS_MAX) if written[0] == "-" else 10**_INTEGER_DIGITS_MAX
    return int(written)


def read_identity(node: JsonNode) -> str:
    text = read_string(node)
    if not is_id(text):
        raise InvalidArgument.field(node.path, "must be an id: 32 lower-case hex digits")
    return text


def refusal(faults: Sequence[Detail]) -> InvalidArgument:
    """Combines several validation errors into one; the message is that of the first."""
    first = faults[0]
    more = f" (and {len(faults) - 1} more)" if len(faults) > 1 else ""
    return InvalidArgument(f"{first['field']}: {first['reason']}{more}", details=faults)


class Faults:
    """Collects validation errors of the object at `path`, each with the path of its field."""

    def __init__(self, path: str = "", found: list[Detail] | None = None) -> None:
        self._path = path
        self.found: list[Detail] = [] if found is None else found

    def inside(self, name: str) -> Faults:
        """Collects into the same list for the object that is the member `name`."""
        return Faults(child_path(self._path, name), self.found)

    def add(self, name: str, reason: str, **variables: object) -> None:
        self.found.append({"field": child_path(self._path, name), "reason": reason, **variables})

    def range(self, name: str, value: int | None, lowest: int, highest: int) -> None:
        if value is not None and not lowest <= value <= highest:
            reason = f"must be {lowest}" if lowest == highest else f"must be {lowest} to {highest}"
            self.add(name, reason, minimum=lowest, maximum=highest)

    def refusal(self) -> InvalidArgument | None:
        return refusal(self.found) if self.found else None


def _require(node: JsonNode, kind: str, reason: str) -> None:
    if node.kind != kind:
        raise InvalidArgument.field(node.path, "must not be null" if node.kind == "null" else reason)


def _unknown(key: str, known: Collection[str]) -> str:
    """Returns the reason for refusing `key`, with a suggestion if only its case is wrong."""
    suggestion = next((name for name in known if name.casefold() == key.casefold()), None)
    return f"is not a known field; did you mean {suggestion}?" if suggestion else "is not a known field"
