"""Checks a document before msgspec reads it as a declared message, and gives each of its values' exact text.

docs/reference/http-api.md lists the input that it refuses. msgspec would accept duplicate keys and any depth. The depth
is checked first, because it could exhaust the decoder's recursion.
"""

import json
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import islice
from operator import eq
from typing import Any, Final

from tasks_app.contract.declarations import Fault, Message, value_faults
from tasks_app.contract.declarations import child_path as child_path
from tasks_app.contract.decoding import Malformed, decode
from tasks_app.contract.json_rules import DuplicateKey, NotStrict, lone_surrogate_at, object_of, strict_decoder
from tasks_app.errors import Detail, InvalidArgument, PayloadTooLarge
from tasks_app.limits import JSON_DEPTH_MAX
from tasks_app.wire.json_outline import Outline, is_too_deep

# A number is stored as its text after this marker, which needs no object per number. No string can begin with the
# marker, because lone surrogates are rejected.
_NUMBER_MARK: Final = "\ud800"

_NOT_WHITE_SPACE = re.compile(r"[^ \t\n\r]")
_UNSTORABLE = re.compile("[\0\ud800-\udfff]")
_PLAIN_KEY_AND_COLON = re.compile(r'"([A-Za-z0-9_]{1,64})"[ \t\n\r]*:[ \t\n\r]*', re.ASCII)

_KINDS = {'"': "string", "{": "object", "[": "array", "t": "boolean", "f": "boolean", "n": "null"}

_strict_decoder: Final = strict_decoder(parse_int=_NUMBER_MARK.__add__, parse_float=_NUMBER_MARK.__add__)
_lenient_decoder: Final = json.JSONDecoder(parse_int=len, parse_float=len)
# Finds the end of a value that has been read already. The value is discarded, so it goes to the cheap `len`.
_skip: Final = json.JSONDecoder(object_hook=len, parse_int=len, parse_float=len).raw_decode
_encode_sorted = json.JSONEncoder(sort_keys=True, separators=(",", ":")).encode


class JsonValue:
    """One value of a document: its kind, its exact text, its path, and its members or elements on demand."""

    __slots__ = ("_end", "_members", "_start", "_text", "_value", "path")

    def __init__(self, text: str, start: int, end: int, value: Any, path: str) -> None:
        self._text, self._start, self._end, self._value, self.path = text, start, end, value, path
        self._members: dict[str, JsonValue] | None = None

    @property
    def kind(self) -> str:
        return _KINDS.get(self._text[self._start], "number")

    @property
    def raw(self) -> str:
        return self._text[self._start : self._end]

    @property
    def plain(self) -> Any:
        """The parsed value as plain dicts, lists and strings. A number is `_NUMBER_MARK` followed by its text."""
        return self._value

    @property
    def size(self) -> int:
        """The number of an array's elements or of an object's members."""
        return len(self._value)

    @property
    def text(self) -> str:
        self._require("string")
        return str(self._value)

    @property
    def boolean(self) -> bool:
        self._require("boolean")
        return self._value is True

    def members(self, *, count_max: int | None = None) -> dict[str, JsonValue]:
        """This creates an object per member. With more than `count_max`, it raises InvalidArgument instead."""
        self._require("object")
        if self._members is None:
            found = _members(self._text, self._start, self.path, self._value)
            pairs = list(islice(found, count_max))
            if count_max is not None and next(found, None):
                raise InvalidArgument.field(self.path, f"must have at most {count_max} members")
            try:
                self._members = object_of(pairs)
            except DuplicateKey as fault:  # only in a document from `parse_leniently`
                raise InvalidArgument.field(self.path, str(fault)) from None
        return self._members

    def elements(self) -> list[JsonValue]:
        """This creates an object per element, so check `size` first."""
        self._require("array")
        return _elements(self._text, self._start, self.path, self._value)

    def _require(self, kind: str) -> None:
        if self.kind != kind:
            raise TypeError(f"{self.path or 'the document'} is of kind {self.kind}, not {kind}")


def parse_document(body: bytes | str, *, depth_max: int = JSON_DEPTH_MAX) -> JsonValue:
    """Parses all of `body` as one JSON value. Raises InvalidArgument. A `str` is a frame that is already decoded."""
    text = _decode(body, depth_max)
    start = _after_white_space(text, 0)
    if start == len(text):
        raise InvalidArgument.field("", "the body is required and must not be empty")
    if (offset := lone_surrogate_at(text)) is not None:
        raise InvalidArgument.field(_path_at(text, offset, depth_max), "must not contain a lone surrogate")
    if is_too_deep(text, depth_max):
        path = _path_at(text, len(text), depth_max)
        raise InvalidArgument.field(path, f"must not be nested deeper than {depth_max} levels", limit=depth_max)
    try:
        return _read(text, start, _strict_decoder)
    except DuplicateKey as fault:
        path = Outline(text).path_of_object(_index_of_faulty_object(text, start), depth_max)
        raise InvalidArgument.field(path, str(fault)) from None
    except NotStrict as fault:
        raise InvalidArgument.field(Outline(text).path_of_constant(depth_max), str(fault)) from None


def is_strict(text: str) -> bool:
    """Whether `parse_document` accepts the text. It is faster, because it locates no fault."""
    try:
        text.encode()  # This raises for a surrogate that is not escaped.
        if is_too_deep(text, JSON_DEPTH_MAX) or lone_surrogate_at(text) is not None:
            return False
        _, end = _strict_decoder.raw_decode(text, _after_white_space(text, 0))
    except ValueError:
        return False
    return _after_white_space(text, end) == len(text)


def parse_leniently(body: bytes | str, *, depth_max: int = JSON_DEPTH_MAX) -> JsonValue:
    """Parses a document of which `parse_document` refuses some part, so that the caller can still use the other parts.

    It accepts lone surrogates, `NaN` and any depth. A duplicate key raises only when its object's members are read.
    Pass the text of each part to `parse_document` before you rely on it. Raises InvalidArgument for other faults.
    """
    text = _decode(body, depth_max)
    if is_too_deep(text, depth_max):
        text = Outline(text).emptied_below(depth_max)
    return _read(text, _after_white_space(text, 0), _lenient_decoder)


def canonical(json_value: JsonValue) -> bytes:
    """Returns a form for digests that is equal exactly for equivalent values. `1` differs from `"1"` and `1.0`."""
    return canonical_of_plain(json_value.plain)


def canonical_of_plain(value: Any) -> bytes:
    return _encode_sorted(value).encode("ascii")


def storable(text: str) -> str:
    """Replaces what no database can store, U+0000 and lone surrogates, with U+FFFD."""
    return _UNSTORABLE.sub("\ufffd", text)


def _decode(body: bytes | str, depth_max: int) -> str:
    try:
        text = body if isinstance(body, str) else body.decode("utf-8")
        if isinstance(body, str):
            body.encode()  # This raises for a surrogate that is not escaped.
    except UnicodeDecodeError as fault:
        before = fault.object[: fault.start].decode("utf-8")
        path = _path_at(before, len(before), depth_max)
        raise InvalidArgument.field(path, "must be valid UTF-8", offset=fault.start) from None
    except UnicodeEncodeError as fault:
        path = _path_at(fault.object, fault.start, depth_max)
        raise InvalidArgument.field(path, "must not contain a lone surrogate", offset=fault.start) from None
    if text.startswith("\ufeff"):
        raise InvalidArgument.field("", "must not begin with a byte order mark")
    return text


def _read(text: str, start: int, decoder: json.JSONDecoder) -> JsonValue:
    try:
        value, end = decoder.raw_decode(text, start)
    except json.JSONDecodeError as fault:
        reason = f"is not valid JSON (line {fault.lineno}, column {fault.colno}): {fault.msg}"
        raise InvalidArgument.field("", reason) from None
    if (rest := _after_white_space(text, end)) != len(text):
        raise InvalidArgument.field("", "must be a single JSON value with nothing after it", offset=rest)
    return JsonValue(text, start, end, value, "")


def _members(text: str, start: int, path: str, values: dict[str, Any]) -> Iterator[tuple[str, JsonValue]]:
    at = start
    while values and text[at] != "}":
        at = _after_white_space(text, at + 1)
        if plain := _PLAIN_KEY_AND_COLON.match(text, at):  # nearly every key, in one step
            key, at = plain[1], plain.end()
            member_path = f"{path}.{key}" if path else key
        else:
            key, key_end = _skip(text, at)
            at = _after_white_space(text, _after_white_space(text, key_end) + 1)
            member_path = child_path(path, key)
        end = _skip(text, at)[1]
        yield key, JsonValue(text, at, end, values[key], member_path)
        at = _after_white_space(text, end)


def _elements(text: str, start: int, path: str, values: list[Any]) -> list[JsonValue]:
    json_values: list[JsonValue] = []
    at = start
    for index, value in enumerate(values):
        at = _after_white_space(text, at + 1)
        end = _skip(text, at)[1]
        json_values.append(JsonValue(text, at, end, value, f"{path}[{index}]"))
        at = _after_white_space(text, end)
    return json_values


def _after_white_space(text: str, at: int) -> int:
    if text[at : at + 1] > " ":  # All white space sorts at or below the space, so compact JSON needs no search.
        return at
    found = _NOT_WHITE_SPACE.search(text, at)
    return len(text) if found is None else found.start()


def _path_at(text: str, offset: int, depth_max: int) -> str:
    return Outline(text[:offset]).path_at(offset, depth_max)


def _index_of_faulty_object(text: str, start: int) -> int:
    """Returns how many objects end before the first one that has a duplicate key."""
    objects: list[list[tuple[str, Any]]] = []
    decoder = json.JSONDecoder(object_pairs_hook=objects.append, parse_int=len, parse_float=len)
    with suppress(json.JSONDecodeError):  # Such an error comes after that object.
        decoder.raw_decode(text, start)
    key_counts = map(len, map(dict, objects))
    return list(map(eq, key_counts, map(len, objects), strict=True)).index(False)


def read_structure[T](json_value: JsonValue, declaration: type[T]) -> T:
    """Returns the value as the declared type, without checking its values. Raises InvalidArgument."""
    try:
        return decode(json_value.raw, declaration, json_value.path)
    except Malformed as error:
        raise refusal([fault.detail() for fault in error.faults]) from None


def read_message[M: Message](json_value: JsonValue, declaration: type[M]) -> M:
    message = read_structure(json_value, declaration)
    if error := error_of(value_faults(message, json_value.path)):
        raise error
    return message


def error_of(faults: Sequence[Fault]) -> InvalidArgument | PayloadTooLarge | None:
    for fault in faults:
        if fault.is_too_large:
            return PayloadTooLarge(f"{fault.field}: {fault.reason}", details=[fault.detail()])
    return refusal([fault.detail() for fault in faults]) if faults else None


def refusal(faults: Sequence[Detail]) -> InvalidArgument:
    first = faults[0]
    more = f" (and {len(faults) - 1} more)" if len(faults) > 1 else ""
    return InvalidArgument(f"{first['field']}: {first['reason']}{more}", details=faults)
