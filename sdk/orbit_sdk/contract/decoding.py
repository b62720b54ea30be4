"""Decodes JSON as a declared type, and says which field has the wrong structure.

msgspec's errors are only text, and name one fault, so a faulty document is read again, member by member. Duplicate keys
are not refused here.
"""

import re
from collections.abc import Collection
from contextlib import suppress
from functools import cache
from typing import Any, Final

from msgspec import Raw, ValidationError, inspect, json

from .declarations import Fault, child_path, unwrapped

# An integer with more digits is far outside every range of Orbit: 64-bit columns end at 19 digits.
_INTEGER_DIGITS_MAX: Final = 30
_UNKNOWN_FIELDS_REPORTED_MAX: Final = 20
# An array that a rule limits later is refused at this size, which is far above every such rule.
_ELEMENTS_MAX: Final = 1000
_INTEGER: Final = re.compile(rb"-?[0-9]+")
_NUMBER_STARTS: Final = b"-0123456789"


class Malformed(ValueError):
    def __init__(self, *faults: Fault) -> None:
        super().__init__(f"{faults[0].field}: {faults[0].reason}")
        self.faults = faults


def decode[T](text: str, declaration: type[T], path: str = "") -> T:
    decoder, info = _prepared(declaration)  # type: ignore[arg-type]
    value: T
    # msgspec's fast decoder would accept NUL in a string, so a text that may have one goes to `_read`.
    if r"\u0000" not in text:
        with suppress(ValidationError):
            value = decoder.decode(text)
            return value
    value = _read(json.decode(text, type=Raw), info, path)
    return value


def text_of(value: Raw | None) -> str | None:
    return None if value is None else str(value, "utf-8")


@cache
def _prepared(declaration: type) -> tuple[json.Decoder[Any], inspect.Type]:
    return json.Decoder(declaration), inspect.type_info(declaration)


def _read(raw: Raw, annotated: inspect.Type, path: str) -> Any:
    """Decode one value as its declared type, or raise Malformed with the path of the faulty field."""
    info, extra, is_nullable = unwrapped(annotated)
    if isinstance(info, inspect.RawType):
        return raw
    if bytes(raw) == b"null":
        if is_nullable:
            return None
        raise Malformed(Fault(path, "must not be null"))
    if isinstance(info, inspect.StructType):
        return _read_object(raw, info, path)
    if isinstance(info, inspect.UnionType):
        return _read_object(raw, _variant(raw, info, path), path)
    if isinstance(info, inspect.LiteralType):
        return _read_word(raw, info.values, path)
    if isinstance(info, inspect.ListType | inspect.VarTupleType):
        elements = _read_array(raw, info, path, has_rule="check" in extra)
        return elements if isinstance(info, inspect.ListType) else tuple(elements)
    if isinstance(info, inspect.StrType):
        return _read_string(raw, info.pattern, extra.get("reason", ""), path)
    if isinstance(info, inspect.IntType):
        return _read_integer(bytes(raw), path)
    if isinstance(info, inspect.BoolType):
        return _as(bool, raw, path, "must be true or false")
    raise TypeError(f"{path}: a request cannot have the type {info}")


def _as[T](kind: type[T], raw: Raw, path: str, reason: str) -> T:
    try:
        return json.decode(raw, type=kind)
    except ValidationError:
        raise Malformed(Fault(path, reason)) from None


def _variant(raw: Raw, union: inspect.UnionType, path: str) -> inspect.StructType:
    """Return the member of a union of declarations that the object's tag field names."""
    variants = {member.tag: member for member in union.types if isinstance(member, inspect.StructType)}
    tag_field = next(iter(variants.values())).tag_field or ""
    tag = _as(dict[str, Raw], raw, path, "must be an object").get(tag_field)
    if tag is None:
        raise Malformed(Fault(child_path(path, tag_field), "is required"))
    return variants[_read_word(tag, variants, child_path(path, tag_field))]


def _read_word(raw: Raw, allowed: Collection[Any], path: str) -> str:
    word = _as(str, raw, path, "must be a string")
    if word not in allowed:
        raise Malformed(Fault(path, f"must be one of {', '.join(allowed)}", {"allowed": list(allowed)}))
    return word


def _read_object(raw: Raw, info: inspect.StructType, path: str) -> Any:
    members = _as(dict[str, Raw], raw, path, "must be an object")
    if info.tag_field is not None:  # The caller has chosen the declaration by it.
        members.pop(info.tag_field, None)
    fields = {field.encode_name: field for field in info.fields}
    unknown = [key for key in members if key not in fields] if info.forbid_unknown_fields else []
    faults = [Fault(child_path(path, key), _unknown(key, fields)) for key in unknown[:_UNKNOWN_FIELDS_REPORTED_MAX]]
    missing = [key for key, field in fields.items() if field.required and key not in members]
    faults += [Fault(child_path(path, key), "is required") for key in missing]
    if faults:
        raise Malformed(*faults)
    given = {key: field for key, field in fields.items() if key in members}
    return info.cls(
        **{field.name: _read(members[key], field.type, child_path(path, key)) for key, field in given.items()}
    )


def _unknown(key: str, known: dict[str, inspect.Field]) -> str:
    suggestion = next((name for name in known if name.casefold() == key.casefold()), None)
    return f"is not a known field; did you mean {suggestion}?" if suggestion else "is not a known field"


def _read_array(raw: Raw, info: inspect.CollectionType, path: str, *, has_rule: bool) -> list[Any]:
    elements = _as(list[Raw], raw, path, "must be an array")
    lowest, highest = info.min_length or 0, info.max_length
    if highest is not None and not lowest <= len(elements) <= highest:
        reason = f"must have {lowest} to {highest} elements"
        raise Malformed(Fault(path, reason, {"minimum": lowest, "maximum": highest}))
    if has_rule and highest is None and len(elements) > _ELEMENTS_MAX:
        raise Malformed(Fault(path, "has too many elements"))
    return [_read(element, info.item_type, f"{path}[{index}]") for index, element in enumerate(elements)]


def _read_string(raw: Raw, pattern: str | None, reason: str, path: str) -> str:
    text = _as(str, raw, path, "must be a string")
    if "\0" in text:
        raise Malformed(Fault(path, "must not contain U+0000"))
    if pattern is not None and re.match(pattern, text) is None:
        raise Malformed(Fault(path, reason))
    return text


def _read_integer(written: bytes, path: str) -> int:
    """Return a huge integer as ±10**30, which every range refuses. `int` would raise for thousands of digits."""
    if written[0] not in _NUMBER_STARTS:
        raise Malformed(Fault(path, "must be an integer"))
    if _INTEGER.fullmatch(written) is None:
        raise Malformed(Fault(path, "must be an integer, written without a decimal point or exponent"))
    if len(written) <= _INTEGER_DIGITS_MAX + 1:  # One more character allows for a minus sign.
        return int(written)
    huge: int = 10**_INTEGER_DIGITS_MAX
    return -huge if written.startswith(b"-") else huge
