"""Builds a task's argument or result from its JSON form and its annotation.

`typed_json.read` follows the API's rules, and would for example convert times to UTC. So it is used here only to check
the plain JSON types.
"""

import dataclasses
import decimal
import inspect
import typing
import uuid
from collections import abc
from collections.abc import Mapping, Sequence
from enum import Enum
from functools import lru_cache
from types import GenericAlias, NoneType, UnionType
from typing import Any

from orbit_sdk.encoding import pydantic_models
from orbit_sdk.encoding.signatures import class_annotations
from orbit_sdk.encoding.text_forms import PARSERS, TEXT_TYPES, text_form
from orbit_sdk.encoding.typed_json import TypeMismatch, read
from orbit_sdk.encoding.values import resolved, restored

# Annotations can use these names even if their module lacks them, because linters move the imports under TYPE_CHECKING.
STANDARD_NAMES: Mapping[str, object] = {
    "uuid": uuid,
    "decimal": decimal,
    **{kind.__name__: kind for kind in TEXT_TYPES},
    **{name: getattr(abc, name) for name in ("Collection", "Iterable", "Mapping", "Sequence")},
}
_JSON_TYPES = (str, int, float, bool, NoneType)


def from_json(value: Any, annotation: Any, place: str) -> Any:
    """Convert `value` to the annotated type, or raise TypeMismatch. For an unsupported type, it stays JSON."""
    annotation = _without_aliases(annotation)
    kind: Any = typing.get_origin(annotation) or annotation
    arguments = typing.get_args(annotation)
    # None fits any annotation, but an enum can have a member with that value.
    if value is None and not (isinstance(kind, type) and issubclass(kind, Enum)):
        return None
    if kind in (typing.Union, UnionType):
        return _union(value, arguments, place)
    if kind is typing.Literal:
        # A Literal can list enum members, which arrive as their values.
        members = (choice for choice in arguments if isinstance(choice, Enum) and choice.value == value)
        return read(annotation, next(members, value), place)
    if kind in _JSON_TYPES:
        return read(kind, value, place)
    return _instance(value, kind, arguments, place) if isinstance(kind, type) else value


def _without_aliases(annotation: Any) -> Any:
    """Unwrap `type` aliases (`__value__`), NewTypes (`__supertype__`), `Annotated` and `Final`."""
    try:
        target = getattr(annotation, "__value__", getattr(annotation, "__supertype__", annotation))
    except NameError:  # The alias names what is imported for type checkers only.
        return Any
    if typing.get_origin(target) in (typing.Annotated, typing.Final):
        target = typing.get_args(target)[0]
    return annotation if target is annotation else _without_aliases(target)


def _instance(value: Any, kind: Any, arguments: Sequence[Any], place: str) -> Any:
    if issubclass(kind, (Enum, *TEXT_TYPES)):
        return _scalar(value, kind, place)
    if dataclasses.is_dataclass(kind) or typing.is_typeddict(kind):
        return _object(read(dict, value, place), kind, place)
    if pydantic_models.is_model_class(kind):
        return _model(value, kind, place)
    if kind is frozendict:
        return _frozendict(value, arguments, place)
    if kind in (dict, abc.Mapping, abc.MutableMapping):
        key_type, item_type = arguments if len(arguments) == 2 else (Any, Any)
        members = read(dict, value, place).items()
        return {_key(key, key_type, place): from_json(item, item_type, f"{place}.{key}") for key, item in members}
    if issubclass(kind, tuple) or kind in (list, abc.Sequence, abc.MutableSequence, abc.Collection, abc.Iterable):
        items = value if isinstance(value, tuple) else read(list, value, place)
        return _sequence(items, kind, arguments, place)
    return value


def _model(value: Any, kind: Any, place: str) -> Any:
    try:
        return pydantic_models.validated(kind, value)
    except Exception as error:  # Its own validators can raise anything.
        raise TypeMismatch(f"is not a valid {kind.__name__}: {error}", place) from error


def _frozendict(value: Any, arguments: Sequence[Any], place: str) -> Any:
    members = _instance(value, dict, arguments, place)
    # Plain JSON keeps its numbers. If 1 became 1.0 for a float, a call would have other keys than it had in 2.0.0.
    return restored(value, GenericAlias(frozendict, arguments)) if _is_json(members) else frozendict(members)


def _is_json(value: object) -> bool:
    if isinstance(value, Mapping):
        return all(isinstance(key, str) and _is_json(item) for key, item in value.items())
    return all(map(_is_json, value)) if isinstance(value, list | tuple) else isinstance(value, _JSON_TYPES)


def _scalar(value: Any, kind: Any, place: str) -> Any:
    try:
        if issubclass(kind, Enum):
            return _enum_member(value, kind)
        parse = next(parse for base, parse in PARSERS.items() if issubclass(kind, base))
        return parse(str(value))
    except ValueError, TypeError, ArithmeticError:
        raise TypeMismatch(f"is not a valid {kind.__name__}", place) from None


def _enum_member(value: Any, kind: type[Enum]) -> Enum:
    for member in kind:
        if isinstance(member.value, TEXT_TYPES) and text_form(member.value) == value:
            return member
    return kind(tuple(value) if isinstance(value, list) else value)


def _key(key: str, annotation: Any, place: str) -> Any:
    # JSON keys are strings, so one that does not fit is also tried as an integer.
    try:
        return from_json(key, annotation, place)
    except TypeMismatch:
        if not key.removeprefix("-").isdecimal():
            raise
        return from_json(int(key), annotation, place)


def _union(value: Any, options: Sequence[Any], place: str) -> Any:
    """Convert to an option that fits. One that changes the value wins, so `str | UUID` gives a UUID where it can."""
    # A number or a boolean whose own type is an option stays as it is.
    if type(value) in (int, float, bool) and type(value) in options:
        return value
    candidates, reasons = [], []
    for option in options:
        try:
            candidates.append(from_json(value, option, place))
        except TypeMismatch as error:
            reasons.append(str(error))
    if not candidates:
        raise TypeMismatch("; or ".join(reasons))
    converted = [candidate for candidate in candidates if candidate != value]
    if len(converted) > 1:
        # A model ignores unknown members, so it can also accept the JSON of another model.
        return next((candidate for candidate in converted if not _differs_from(value, candidate)), converted[0])
    return (converted or candidates)[0]


def _differs_from(form: Any, candidate: Any) -> bool:
    """Whether the candidate is a model, or a list of them, that has another JSON form."""
    if isinstance(candidate, list | tuple) and isinstance(form, list):
        return any(map(_differs_from, form, candidate, strict=False))
    return pydantic_models.is_model(candidate) and pydantic_models.dumped(candidate) != form


def _sequence(items: Sequence[Any], kind: Any, arguments: Sequence[Any], place: str) -> Any:
    is_tuple, is_named = issubclass(kind, tuple), hasattr(kind, "_fields")
    if is_named:
        arguments = [_member_types(kind).get(name, Any) for name in kind._fields]
    elif not is_tuple or not arguments or ... in arguments:  # It has any length, and one type for all items.
        arguments = [arguments[0] if arguments else Any] * len(items)
    if len(arguments) != len(items):
        raise TypeMismatch(f"must have {len(arguments)} elements", place)
    converted = [from_json(item, arguments[index], f"{place}[{index}]") for index, item in enumerate(items)]
    if is_named:
        return kind._make(converted)
    return tuple(converted) if is_tuple else converted


def _object(members: Mapping[str, Any], kind: Any, place: str) -> Any:
    types = _member_types(kind)
    field_values = {name: from_json(item, types.get(name, Any), f"{place}.{name}") for name, item in members.items()}
    try:
        return kind(**field_values)
    except Exception as error:  # Its own __post_init__ can raise anything.
        raise TypeMismatch(f"is not a valid {kind.__name__}: {error}", place) from error


@lru_cache(1024)
def _member_types(kind: Any) -> dict[str, Any]:
    """Resolve each annotation alone, so that a name which only type checkers know affects no other member."""
    types = {}
    for base in reversed(kind.__mro__):
        nested_classes = {name: attribute for name, attribute in vars(base).items() if isinstance(attribute, type)}
        names = {
            **STANDARD_NAMES,
            **getattr(inspect.getmodule(base), "__dict__", {}),
            base.__name__: base,
            **nested_classes,
        }
        types.update({name: resolved(annotation, names) for name, annotation in class_annotations(base).items()})
    return types
