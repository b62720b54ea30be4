"""Converts pydantic's models to and from JSON. pydantic is never imported: a program that has a model has loaded it.

Fields are stored under their names, because a field's aliases for reading and for writing can differ.
"""

import dataclasses
import sys
from collections.abc import Mapping
from typing import Any

from orbit_sdk.encoding.jsoncodec import canonical, encode_text


def is_model_class(kind: type) -> bool:
    return issubclass(kind, getattr(sys.modules.get("pydantic.main"), "BaseModel", ()))


def is_model(value: object) -> bool:
    return is_model_class(type(value))


def fields_of(model: Any) -> dict[str, Any]:
    """Return the values of a model's fields, including its extra ones, but not its private attributes."""
    declared = {name: getattr(model, name, None) for name in type(model).model_fields}
    return declared | (model.model_extra or {})


def dumped(model: Any) -> Any:
    """Return the model's JSON form. Raises ValueError."""
    try:
        # A warning would quote the value, which may be sensitive.
        form = model.model_dump(mode="json", round_trip=True, by_alias=False, warnings=False)
    except Exception as error:  # Its own serializers can raise anything.
        raise ValueError(f"{type(model).__name__} cannot be written as JSON: {error}") from error
    return _tidied(form, model)


def validated(kind: Any, form: Any) -> Any:
    """Reverse `dumped`. Raises ValueError, whose message names the fields but does not quote their values."""
    try:
        # A strict model accepts a text for a date or a UUID only when it parses the JSON itself.
        return kind.model_validate_json(encode_text(form), by_name=True, by_alias=False)
    except sys.modules["pydantic_core"].ValidationError as error:
        problems = (f"{'.'.join(map(str, problem['loc']))}: {problem['msg']}" for problem in error.errors())
        raise ValueError("; ".join(problem.removeprefix(": ") for problem in problems)) from None


def _tidied(form: Any, value: Any) -> Any:
    """Return `form`, which pydantic has made of `value`, with sorted sets and without the unset fields that are None.

    The order of a set differs between processes, but equal calls must have equal content. A field that is left out
    stays unset, as `exclude_unset` needs. Other defaults are kept, because another process may compute different ones.
    """
    if is_model(value):
        if isinstance(value, getattr(sys.modules.get("pydantic.root_model"), "RootModel", ())):
            return _tidied(form, fields_of(value)["root"])
        if not isinstance(form, dict):  # The model has a serializer of its own.
            return form
        fields, left_out = fields_of(value), _unset_nones(value)
        return {name: _tidied(member, fields.get(name)) for name, member in form.items() if name not in left_out}
    if isinstance(form, dict) and dataclasses.is_dataclass(value):
        return {name: _tidied(member, getattr(value, name, None)) for name, member in form.items()}
    if isinstance(form, dict) and isinstance(value, Mapping) and len(form) == len(value):
        return dict(zip(form, map(_tidied, form.values(), value.values(), strict=True), strict=True))
    if isinstance(form, list) and isinstance(value, set | frozenset):
        return sorted(form, key=canonical)
    if isinstance(form, list) and isinstance(value, list | tuple) and len(form) == len(value):
        return list(map(_tidied, form, value, strict=True))
    return form


def _unset_nones(model: Any) -> set[str]:
    optional = {name for name, field in type(model).model_fields.items() if field.default is None}
    return {name for name in optional - model.model_fields_set if getattr(model, name, None) is None}
