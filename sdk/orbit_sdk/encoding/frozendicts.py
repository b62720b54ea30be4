"""Restores the frozendicts that an annotation names.

A frozendict is stored as a plain JSON object, without a mark, so that a call has the same content as with a dict.
"""

import typing
from collections.abc import Iterator
from typing import Any

from orbit_sdk.encoding.values import member_annotation, restored


def with_frozendicts(value: Any, annotation: Any) -> Any:
    """Return `value` with the annotated frozendicts, and with the tuples and enum members inside them."""
    return _take_frozendicts(value, restored(value, annotation))


def _take_frozendicts(value: Any, typed: Any) -> Any:
    if isinstance(typed, frozendict):
        return typed
    if isinstance(value, list):
        return list(map(_take_frozendicts, value, typed, strict=False))
    if isinstance(value, dict):
        return dict(zip(value, map(_take_frozendicts, value.values(), typed.values(), strict=False), strict=True))
    return value


def names_a_frozendict(annotation: Any) -> bool:
    pending, seen = [annotation], []  # An alias or a TypedDict can contain itself.
    while pending:
        part = pending.pop()
        if part is frozendict:
            return True
        if part not in seen:
            seen.append(part)
            pending += _parts_of(part)
    return False


def _parts_of(annotation: Any) -> Iterator[Any]:
    if isinstance(annotation, typing.TypeAliasType):
        try:
            yield annotation.__value__
        except NameError:  # The alias names what is imported for type checkers only.
            return
    elif typing.is_typeddict(annotation):
        names = annotation.__required_keys__ | annotation.__optional_keys__
        yield from (member_annotation(annotation, name) for name in names)
    else:
        yield from (typing.get_origin(annotation), *typing.get_args(annotation))


def has_frozendict(value: object) -> bool:
    if isinstance(value, dict):
        return any(map(has_frozendict, value.values()))
    return any(map(has_frozendict, value)) if isinstance(value, list | tuple) else isinstance(value, frozendict)
