"""Validates decoded JSON against a type annotation and converts it: payloads of handlers, API responses, files.

A *reader* takes a decoded value and returns it converted, or raises TypeMismatch.
"""

import dataclasses
import math
import os
import threading
import typing
from collections.abc import Callable, Iterable, Mapping
from datetime import datetime
from decimal import Decimal
from enum import StrEnum
from functools import cache, partial
from itertools import cycle, repeat
from types import GenericAlias, NoneType, UnionType
from typing import Annotated, Any

from orbit_sdk.encoding.text_forms import parse_instant
from orbit_sdk.errors import ConfigError

Reader = Callable[[Any], Any]


class TypeMismatch(ValueError):
    def __init__(self, reason: str, place: str = "") -> None:
        self.reason = reason
        self.place = place
        super().__init__(f"{place} {reason}".lstrip())

    def within(self, place: str) -> TypeMismatch:
        """Return this error with the path of the containing value put before its own."""
        return TypeMismatch(self.reason, place + self.place)


@dataclasses.dataclass(frozen=True)
class ReadBy:
    """`Annotated[type, ReadBy(reader)]`: adds validation that the type cannot express."""

    reader: Reader


class Model:
    """A dataclass for objects that a newer server may write: unknown members are ignored, null means the default."""


@dataclasses.dataclass(frozen=True)
class RawModel(Model):
    """A `Model` that keeps the whole decoded object in `raw`, including its unknown members."""

    raw: Mapping[str, Any] = dataclasses.field(default_factory=dict, repr=False, compare=False, kw_only=True)


def read(annotation: Any, value: Any, place: str) -> Any:
    try:
        return _cached_reader(annotation)(value)
    except TypeMismatch as error:
        raise error.within(place) from None


def reader_of(annotation: Any) -> Reader:
    origin, arguments = typing.get_origin(annotation), typing.get_args(annotation)
    if origin is None:
        if annotation in _PLAIN:
            return _PLAIN[annotation]
        if isinstance(annotation, type) and issubclass(annotation, StrEnum):
            return partial(_enum, annotation)
        if hasattr(annotation, "model_validate") and hasattr(annotation, "model_fields"):
            return partial(_pydantic, annotation)
        if dataclasses.is_dataclass(annotation) or typing.is_typeddict(annotation):
            with _BUILDING:
                return _OBJECTS.get(annotation) or _build_object_reader(annotation)
    if origin is Annotated:
        custom_reader = next((extra.reader for extra in arguments[1:] if isinstance(extra, ReadBy)), None)
        return custom_reader or reader_of(arguments[0])
    if origin in (typing.Required, typing.NotRequired):
        return reader_of(arguments[0])
    if origin is typing.Literal:
        return partial(_literal, arguments)
    if origin is list:
        same_reader_for_all = repeat(reader_of(arguments[0]))
        return partial(_elements, same_reader_for_all)
    if origin is tuple:
        item_readers = [reader_of(argument) for argument in arguments if argument is not Ellipsis]
        any_length = ... in arguments
        return partial(_tuple, item_readers, any_length)
    if origin in (dict, Mapping):
        item_reader = reader_of(arguments[1])
        if item_reader is _unchanged:
            return _members
        return partial(_mapping, item_reader)
    if origin is frozendict:
        return partial(_frozendict, reader_of(GenericAlias(dict, arguments)))
    if origin in (typing.Union, UnionType):
        options = [reader_of(argument) for argument in arguments if argument is not NoneType]
        nullable = NoneType in arguments
        return partial(_union, options, nullable)
    raise ConfigError(f"a payload cannot be checked against {annotation!r}")


_cached_reader = cache(reader_of)


def _unchanged(value: Any) -> Any:
    return value


def _instance(kind: Any, description: str, value: Any) -> Any:
    if not isinstance(value, kind) or (isinstance(value, bool) and kind is not bool):
        raise TypeMismatch(f"must be {description}")
    return value


_array = partial(_instance, list, "an array")
_members = partial(_instance, dict, "an object")
_number = partial(_instance, int | float | Decimal)


def _float(value: Any) -> float:
    try:
        number = float(_number("a float", value))
    except OverflowError:
        number = math.inf
    if math.isinf(number):
        raise TypeMismatch("is too large for a float")
    return number


def _decimal(value: Any) -> Decimal:
    return Decimal(repr(value) if isinstance(value, float) else _number("a Decimal", value))


def _instant(value: Any) -> datetime:
    text = _instance(str, "a string", value)
    try:
        return parse_instant(text)
    except ValueError as error:
        raise TypeMismatch(str(error)) from None


_PLAIN: Mapping[Any, Reader] = {
    Any: _unchanged,
    object: _unchanged,
    None: partial(_instance, NoneType, "null"),
    NoneType: partial(_instance, NoneType, "null"),
    str: partial(_instance, str, "a string"),
    int: partial(_instance, int, "an integer"),
    bool: partial(_instance, bool, "true or false"),
    float: _float,
    Decimal: _decimal,
    datetime: _instant,
    list: _array,
    tuple: lambda value: tuple(_array(value)),
    dict: _members,
    frozendict: lambda value: frozendict(_members(value)),
}


def _enum(kind: type[StrEnum], value: Any) -> StrEnum:
    try:
        return kind(value)
    except ValueError:
        raise TypeMismatch(f"must be {' or '.join(kind)}, not {value!r}") from None


def _literal(choices: tuple[Any, ...], value: Any) -> Any:
    if not any(value == choice and type(value) is type(choice) for choice in choices):
        raise TypeMismatch(f"must be one of {', '.join(map(repr, choices))}")
    return value


def _elements(readers: Iterable[Reader], value: Any) -> list[Any]:
    elements = _array(value)
    converted: list[Any] = []
    try:
        for reader, element in zip(readers, elements, strict=False):
            converted.append(reader(element))
    except TypeMismatch as error:
        raise error.within(f"[{len(converted)}]") from None
    return converted


def _tuple(readers: list[Reader], any_length: bool, value: Any) -> tuple[Any, ...]:
    if not any_length and len(_array(value)) != len(readers):
        raise TypeMismatch(f"must have {len(readers)} elements")
    return tuple(_elements(cycle(readers), value))


def _mapping(item_reader: Reader, value: Any) -> dict[str, Any]:
    return _values(_members(value), lambda name: item_reader)


def _frozendict(dict_reader: Reader, value: Any) -> frozendict[str, Any]:
    return frozendict(dict_reader(value))


def _values(members: Mapping[str, Any], reader_for: Callable[[str], Reader]) -> dict[str, Any]:
    converted, name = {}, ""
    try:
        for name, member in members.items():
            converted[name] = reader_for(name)(member)
    except TypeMismatch as error:
        raise error.within(f".{name}") from None
    return converted


def _union(options: list[Reader], nullable: bool, value: Any) -> Any:
    if value is None and nullable:
        return None
    if len(options) == 1:
        return options[0](value)
    reasons = []
    for option in options:
        try:
            return option(value)
        except TypeMismatch as error:
            reasons.append(str(error))
    raise TypeMismatch("; or ".join(reasons))


_OBJECTS: dict[Any, Reader] = {}
_BUILDING = threading.RLock()  # keeps other threads from using a partly built reader
if hasattr(os, "register_at_fork"):  # a child could never acquire a lock that another thread held during the fork
    os.register_at_fork(before=_BUILDING.acquire, after_in_parent=_BUILDING.release, after_in_child=_BUILDING.release)


def _build_object_reader(annotation: Any) -> Reader:
    """Build a reader, and register it before those of its members, because a class may contain itself."""
    readers: dict[str, Reader] = {}
    required: set[str] = set()
    make = dict if typing.is_typeddict(annotation) else annotation
    is_model = issubclass(annotation, Model)
    has_raw = issubclass(annotation, RawModel)

    def read(value: Any) -> Any:
        members = _members(value)
        if not required <= members.keys():
            raise TypeMismatch("is missing", f".{min(required - members.keys())}")
        if is_model:
            members = {
                name: member
                for name, member in members.items()
                if name in readers and (member is not None or name in required)
            }
        elif not members.keys() <= readers.keys():
            raise TypeMismatch("is not a known field", f".{min(members.keys() - readers.keys())}")
        field_values = _values(members, readers.__getitem__)
        try:
            return make(**field_values, raw=value) if has_raw else make(**field_values)
        except (TypeError, ValueError) as error:  # its own __post_init__ refuses it
            raise TypeMismatch(f"is invalid: {error}") from error

    _OBJECTS[annotation] = read
    try:
        hints, required_names = _field_types(annotation)
        required |= required_names
        readers.update((name, reader_of(hint)) for name, hint in hints.items())
    except ConfigError:
        del _OBJECTS[annotation]
        raise
    return read


def _field_types(annotation: Any) -> tuple[dict[str, Any], set[str]]:
    """Return the annotations of a class's fields by name, and the names of the required fields."""
    try:
        hints = typing.get_type_hints(annotation, include_extras=True)
    except NameError as error:
        raise ConfigError(f"the annotations of {annotation!r} cannot be resolved: {error}") from None
    if typing.is_typeddict(annotation):
        # `__required_keys__` misses NotRequired where a module postpones the evaluation of its annotations.
        origins = {name: typing.get_origin(hint) for name, hint in hints.items()}
        required = {name for name in annotation.__required_keys__ if origins[name] is not typing.NotRequired}
        return hints, required | {name for name in hints if origins[name] is typing.Required}
    fields = [field for field in dataclasses.fields(annotation) if field.init]
    required = {field.name for field in fields if field.default is field.default_factory is dataclasses.MISSING}
    return {field.name: hints[field.name] for field in fields}, required


def _pydantic(model: Any, value: Any) -> Any:
    try:
        return model.model_validate(value)
    except ValueError as error:  # pydantic's ValidationError is one
        raise TypeMismatch(f"is invalid: {error}") from error
