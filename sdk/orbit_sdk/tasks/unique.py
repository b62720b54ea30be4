"""Derives the key of `unique=True` from a call's arguments.

The format must never change: during a deploy, two versions of the SDK must give one call the same key.
"""

import hashlib
from collections.abc import Collection, Mapping, Sequence

from orbit_sdk.encoding.jsoncodec import InvalidJson, canonical, encode, invalid_value_path
from orbit_sdk.encoding.typed_marks import unwrapped
from orbit_sdk.encoding.typed_writing import stored
from orbit_sdk.errors import InvalidRequest
from orbit_sdk.tasks.parameters import Parameters


def key_of_arguments(
    parameters: Parameters, args: Sequence[object], kwargs: Mapping[str, object], ignored: Collection[str]
) -> str:
    """Return a digest that is equal for calls that give each parameter the same JSON value."""
    original_by_name = parameters.by_name(args, kwargs)
    json_args = [_as_json(value) for value in args]
    json_kwargs = {name: _as_json(value) for name, value in kwargs.items()}
    _require_json({"args": json_args, "kwargs": json_kwargs})
    relevant_kwargs = {name: value for name, value in json_kwargs.items() if name not in ignored}
    json_by_name = parameters.by_name(json_args, relevant_kwargs)

    # Defaults are left out, so that keys stay the same when the function gains an optional parameter.
    defaults = parameters.defaults_for(json_args)
    with_default = json_by_name.keys() & defaults.keys()
    left_out = {name for name in with_default if _is_default(original_by_name[name], defaults[name])}
    # An ignored positional argument is left out only if no decorator can have moved it to a later parameter.
    left_out |= set(ignored).intersection(parameters.positional) - parameters.presumed_positions
    return _digest({name: value for name, value in json_by_name.items() if name not in left_out})


def _require_json(payload: dict[str, object]) -> None:
    try:
        encode(payload)
    except InvalidJson as error:
        raise InvalidRequest("task", f"{invalid_value_path({'payload': payload}) or 'payload'}: {error}") from None


def _as_json(value: object) -> object:
    """Return the very same object if it needs no conversion."""
    form = stored(value, "payload")
    # The mark of a wrapped value is no part of the key.
    return value if form is value else unwrapped(form)


def _is_default(value: object, default: object) -> bool:
    if _as_json(value) is not value:
        return value == default
    try:
        encode(default)
    except InvalidJson:  # The default is not JSON, so it cannot equal an argument that is.
        return False
    return canonical(value) == canonical(default)


def _digest(arguments: object) -> str:
    return f"args:{hashlib.sha256(canonical(arguments)).hexdigest()[:32]}"
