"""Converts the arguments and results of tasks and steps to JSON, and checks that an annotation brings them back."""

import copy
import dataclasses
import sys
from collections.abc import Iterator, Mapping, Sequence
from decimal import Decimal
from enum import Enum
from types import NoneType
from typing import Any, NamedTuple

from orbit_sdk.contract.limits import JSON_DEPTH_MAX
from orbit_sdk.encoding import pydantic_models
from orbit_sdk.encoding.jsoncodec import InvalidJson, decode, encode_text, is_plain
from orbit_sdk.encoding.text_forms import TEXT_TYPES, text_form
from orbit_sdk.encoding.typed_json import TypeMismatch
from orbit_sdk.encoding.typed_marks import unwrapped, wrapped
from orbit_sdk.encoding.typed_reading import from_json
from orbit_sdk.errors import InvalidRequest

_SCALARS = frozenset({str, int, float, bool, NoneType})


class _Declared(NamedTuple):
    """A value, and the prefix of its annotation in an error's advice, such as `order:` or `->`."""

    declaration: str
    value: Any
    is_pydantic_field: bool = False


def stored(value: Any, place: str, *, decimals_are_json: bool = True) -> Any:
    """Return the value itself, or wrapped JSON if it needs conversion. Unsupported types are left for the encoder.

    Lazy translations become strings without wrapping, because they are not converted back. With `decimals_are_json`,
    Decimals become text only if something else in the value needs conversion.
    """
    if type(value) in _SCALARS or is_plain(value):
        return value
    non_json_parts = list(_other_than_json(value))
    if any(_needs_mark(part, decimals_are_json) for part in non_json_parts):
        try:
            # Encoding and decoding refuses what is still not JSON, and leaves only plain JSON types.
            as_text = encode_text(_converted(value, place, is_typed=True))
            return wrapped(decode(as_text))
        except InvalidJson as error:
            raise InvalidRequest(place, str(error)) from None
    # For a model instance, `_converted` raises an error that advises passing the primary key.
    if any(_is_lazy(part) or _is_django_model(part) for part in non_json_parts):
        return _converted(value, place, is_typed=False)
    return value


def require_round_trip(value: Any, form: Any, annotation: Any, place: str, declaration: str) -> None:
    """Raise InvalidRequest unless `annotation` turns `form`, the result of `stored`, back into `value`."""
    difference: _Declared | None
    detail = ""
    try:
        received_value = from_json(unwrapped(form), annotation, place)
        difference = _difference(value, received_value, _Declared(declaration, value))
    except TypeMismatch as error:
        difference = _Declared(declaration, value)
        detail = f" ({error})"
    if difference is None:
        return
    changed_declaration, changed_value, is_pydantic_field = difference
    if is_pydantic_field:
        causes = "a secret, an excluded field, a value that its annotation does not name, or a validator that alters it"
        problem = f"the field `{changed_declaration.removesuffix(':')}` would not come back unchanged from JSON"
        raise InvalidRequest(place, f"{problem}. Look for {causes}")
    needed_annotation = _annotation_for(changed_value)
    advice = (
        f"Annotate it as `{changed_declaration} {needed_annotation}`, and import the type outside `if TYPE_CHECKING`"
    )
    raise InvalidRequest(place, f"a value of type {needed_annotation} would not come back unchanged{detail}. {advice}")


def with_stable_repr(value: Any, form: Any) -> Any:
    """Return a copy of a value that was read from `form`, in which frozendicts and pydantic's models are still JSON.

    A workflow's keys contain the `repr` of arguments. That of a model can have a set, whose order differs between
    processes, and release 2.0.0 has left a frozendict as JSON.
    """
    if isinstance(value, frozendict) or pydantic_models.is_model(value):
        return form
    if _is_dataclass(value) and isinstance(form, dict):
        value = copy.copy(value)
        for name, member in form.items():
            object.__setattr__(value, name, with_stable_repr(getattr(value, name), member))
    elif type(value) is dict and isinstance(form, dict) and len(value) == len(form):
        return dict(zip(value, map(with_stable_repr, value.values(), form.values(), strict=True), strict=True))
    elif isinstance(value, list | tuple) and isinstance(form, list | tuple) and len(value) == len(form):
        make = getattr(value, "_make", type(value))  # A named tuple takes its items one by one.
        return make(map(with_stable_repr, value, form, strict=True))
    return value


def _other_than_json(value: object) -> Iterator[object]:
    stack = [value]
    # Keeping the visited objects alive prevents a later object from getting the same ID.
    seen: dict[int, object] = {}
    while stack:
        item = stack.pop()
        if type(item) in _SCALARS or isinstance(item, str | bytes | int | float) or id(item) in seen:
            continue
        seen[id(item)] = item
        if isinstance(item, list | tuple):
            stack.extend(item)
        elif isinstance(item, Mapping):
            stack.extend([*item, *item.values()])
        else:
            yield item


def _needs_mark(value: object, decimals_are_json: bool) -> bool:
    """Whether the value must be converted and wrapped."""
    if decimals_are_json and isinstance(value, Decimal):
        return False
    if isinstance(value, (Enum, *TEXT_TYPES)):
        return True
    # Django stores any sequence as a list, even one that is a dataclass.
    return (_is_dataclass(value) or pydantic_models.is_model(value)) and not isinstance(value, Sequence)


def _is_dataclass(value: object) -> bool:
    return dataclasses.is_dataclass(type(value))


def _is_lazy(value: object) -> bool:
    return isinstance(value, getattr(sys.modules.get("django.utils.functional"), "Promise", ()))


def _is_django_model(value: object) -> bool:
    return isinstance(value, getattr(sys.modules.get("django.db.models"), "Model", ()))


def _converted(root: Any, place: str, *, is_typed: bool) -> Any:
    """Replace enums and lazy translations, and with `is_typed` also text types, objects and integer keys."""

    def convert(value: Any, level: int) -> Any:
        if level > JSON_DEPTH_MAX:
            raise InvalidRequest(place, f"has more than {JSON_DEPTH_MAX} levels")
        if _is_django_model(value):
            advice = "Pass its primary key (`.pk`), and load it where it is needed"
            raise InvalidRequest(place, f"an instance of the model {value.__class__.__name__} cannot be sent. {advice}")
        if isinstance(value, Enum):
            return convert(value.value, level + 1)
        if _is_lazy(value) or (is_typed and isinstance(value, TEXT_TYPES)):
            return text_form(value)
        if is_typed and pydantic_models.is_model(value):
            try:
                return pydantic_models.dumped(value)
            except ValueError as error:
                raise InvalidRequest(place, str(error)) from None
        if is_typed and _is_dataclass(value):
            value = {field.name: getattr(value, field.name) for field in dataclasses.fields(value) if field.init}
        if isinstance(value, Mapping):
            return {as_key(convert(key, level + 1)): convert(item, level + 1) for key, item in value.items()}
        return [convert(item, level + 1) for item in value] if isinstance(value, list | tuple) else value

    def as_key(key: object) -> object:
        if isinstance(key, list | dict):
            raise InvalidRequest(place, "a tuple or a dataclass cannot be the key of a dictionary")
        return str(key) if is_typed and type(key) is int else key

    return convert(root, 1)


def _difference(sent: Any, arrived: Any, owner: _Declared) -> _Declared | None:
    """Return the innermost parameter or field whose value did not arrive as it was sent. `owner` contains `sent`."""
    if _is_dataclass(sent):
        if type(arrived) is not type(sent):
            return owner
        names = [field.name for field in dataclasses.fields(sent) if field.init or field.compare]
        values = {name: getattr(sent, name, None) for name in names}
        differences = (
            _difference(value, getattr(arrived, name, None), _Declared(f"{type(sent).__name__}.{name}:", value))
            for name, value in values.items()
        )
    elif pydantic_models.is_model(sent):
        # An instance of `Page` arrives as one of its subclass `Page[Item]`.
        if not isinstance(arrived, type(sent)):
            return owner
        fields, arrived_fields = pydantic_models.fields_of(sent), pydantic_models.fields_of(arrived)
        differences = (
            _difference(fields.get(name), after, _Declared(f"{type(sent).__name__}.{name}:", None, True))
            for name, after in (dict.fromkeys(fields) | arrived_fields).items()
        )
    elif isinstance(sent, Mapping) and isinstance(arrived, Mapping):
        return _difference(list(sent.items()), list(arrived.items()), owner)
    elif isinstance(sent, list | tuple) and isinstance(arrived, list | tuple) and len(sent) == len(arrived):
        differences = (_difference(before, after, owner) for before, after in zip(sent, arrived, strict=True))
    elif isinstance(sent, TEXT_TYPES):  # `==` is false across time zones in the hour that a clock change repeats.
        is_same = isinstance(arrived, TEXT_TYPES) and text_form(sent) == text_form(arrived)
        return None if is_same else owner
    else:
        return None if sent == arrived else owner
    return next(filter(None, differences), None)


def _annotation_for(value: object) -> str:
    def union(items: Any) -> str:
        return " | ".join(dict.fromkeys(map(_annotation_for, items))) or "Any"

    if isinstance(value, Mapping):
        kind = "frozendict" if isinstance(value, frozendict) else "dict"
        return f"{kind}[{union(value)}, {union(value.values())}]"
    if isinstance(value, list):
        return f"list[{union(value)}]"
    if type(value) is tuple:
        return f"tuple[{union(value)}, ...]"
    if _is_lazy(value):
        return "str"
    return "None" if value is None else type(value).__name__
