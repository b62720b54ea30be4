"""Keeps the Python types of App arguments, App results and step results, which are sent as plain JSON.

Decimals are marked. Tuples, frozendicts and enum members cannot be, so they are restored from annotations.
"""

import inspect
import typing
from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from decimal import Decimal
from enum import Enum
from types import GenericAlias, NoneType, UnionType
from typing import Any

from orbit_sdk.contract.limits import JSON_DEPTH_MAX
from orbit_sdk.encoding.jsoncodec import MarkedDecimal
from orbit_sdk.encoding.signatures import class_annotations, signature_of


def copied[T](value: T) -> T:
    """Return a deep copy of an argument that is sent later, because its caller may change or reuse the object."""
    try:
        return deepcopy(value)
    except TypeError, RecursionError:  # Such a value cannot be sent, and the encoder's error says why.
        return value


def marked(value: Any) -> Any:
    return _with_decimals(value, MarkedDecimal, JSON_DEPTH_MAX)


def unmarked(value: Any) -> Any:
    """Undo `marked`."""
    return _with_decimals(value, Decimal, JSON_DEPTH_MAX)


def _with_decimals(value: Any, kind: type[Decimal], levels_left: int, parents: tuple[int, ...] = ()) -> Any:
    if isinstance(value, Decimal):
        return kind(value)
    # A value that is circular or too deep is left as it is, for the encoder to refuse.
    if not isinstance(value, dict | frozendict | list | tuple) or not levels_left or id(value) in parents:
        return value
    parents = (*parents, id(value))
    if isinstance(value, dict | frozendict):
        return {key: _with_decimals(item, kind, levels_left - 1, parents) for key, item in value.items()}
    items = [_with_decimals(item, kind, levels_left - 1, parents) for item in value]
    return tuple(items) if isinstance(value, tuple) else items


def annotations_of(function: Callable[..., Any], fallback_names: Mapping[str, object] | None = None) -> dict[str, Any]:
    """`fallback_names` are used if the function's module lacks them."""
    signature = signature_of(function)
    unresolved = {name: parameter.annotation for name, parameter in signature.parameters.items()}
    unresolved["return"] = signature.return_annotation
    namespace = {**(fallback_names or {}), **getattr(inspect.unwrap(function), "__globals__", {})}
    return {name: resolved(annotation, namespace) for name, annotation in unresolved.items()}


def resolved(annotation: Any, namespace: dict[str, Any]) -> Any:
    # `get_type_hints` needs an object that has annotations.
    holder = type("Holder", (), {"__annotations__": {"value": annotation}})
    try:
        return typing.get_type_hints(holder, globalns=namespace)["value"]
    # The annotation names what only type checkers import, or is free text, whose evaluation can raise anything.
    except Exception:
        return Any


def restored(value: Any, annotation: Any) -> Any:
    """Restore the tuples, frozendicts and enum members that `annotation` names, or return the same object."""
    try:
        annotation = getattr(annotation, "__value__", annotation)  # an alias made by the `type` statement
    except NameError:  # The alias names what is imported for type checkers only.
        return value
    kind, arguments = typing.get_origin(annotation) or annotation, typing.get_args(annotation)
    if kind in (typing.Union, UnionType):
        return _restored_union(value, arguments)
    if not isinstance(kind, type):
        return value
    if issubclass(kind, Enum):
        # Only members that are strings or numbers themselves can have been sent.
        members = kind.__members__.values()
        return next((member for member in members if isinstance(member, type(value)) and member == value), value)
    if isinstance(value, list) and issubclass(kind, tuple):
        return _restored_tuple(value, kind, arguments)
    if isinstance(value, list) and issubclass(kind, Sequence) and len(arguments) == 1:
        return [restored(item, arguments[0]) for item in value]
    if isinstance(value, dict) and typing.is_typeddict(kind):
        return {key: restored(item, member_annotation(kind, key)) for key, item in value.items()}
    if isinstance(value, dict) and kind is frozendict:
        return frozendict(restored(value, GenericAlias(dict, arguments)))
    if isinstance(value, dict) and issubclass(kind, Mapping) and len(arguments) == 2:
        return {restored(key, arguments[0]): restored(item, arguments[1]) for key, item in value.items()}
    return value


def _restored_union(value: Any, options: Sequence[Any]) -> Any:
    # An option with the value's own type wins, because `list | tuple` does not say which of them was sent.
    options = [option for option in options if option is not NoneType]
    for option in options:
        if (typing.get_origin(option) or option) is type(value):
            return restored(value, option)
    candidates = (restored(value, option) for option in options)
    return next((candidate for candidate in candidates if candidate is not value), value)


def _restored_tuple(items: list[Any], kind: Any, arguments: Sequence[Any]) -> Any:
    if hasattr(kind, "_fields"):
        if len(items) != len(kind._fields):
            return items
        return kind._make(
            restored(item, member_annotation(kind, name)) for item, name in zip(items, kind._fields, strict=True)
        )
    if ... in arguments:
        arguments = [arguments[0]] * len(items)
    if len(arguments) != len(items):
        return tuple(items)
    return tuple(map(restored, items, arguments, strict=False))


def member_annotation(kind: type, name: str) -> Any:
    namespace = getattr(inspect.getmodule(kind), "__dict__", {})
    return resolved(class_annotations(kind).get(name, Any), namespace)
