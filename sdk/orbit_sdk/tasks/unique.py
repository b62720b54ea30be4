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
    """A digest that is equal for calls that give each parameter the same JSON value. Raises InvalidRequest.

    `parameters` describes the task's function. The parameters named in `ignored` do not affect the key.
    """
    # `given` has the original values by parameter name. `named`, below, has their JSON forms.
    given = parameters.by_name(args, kwargs)
    args = [_as_json(value) for value in args]
    kwargs = {name: _as_json(value) for name, value in kwargs.items()}
    as_passed = {"args": args, "kwargs": kwargs}
    try:
        # Encoding only checks that the arguments are valid JSON.
        encode(as_passed)
    except InvalidJson as error:
        raise InvalidRequest("task", f"{invalid_value_path({'payload': as_passed}) or 'payload'}: {error}") from None
    named = parameters.by_name(args, {name: value for name, value in kwargs.items() if name not in ignored})
    # Defaults are left out, so that keys stay the same when the function gains an optional parameter.
    defaults = parameters.defaults_for(args)
    left_out = {name for name in named.keys() & defaults.keys() if _is_default(given[name], defaults[name])}
    # An ignored argument that was passed by position is left out too. But a decorator may shift the arguments in
    # `presumed_positions` to other parameters, which are not ignored, so those arguments stay in the key.
    left_out |= set(ignored).intersection(parameters.positional) - parameters.presumed_positions
    return _digest({name: value for name, value in named.items() if name not in left_out})


def _as_json(value: object) -> object:
    """Return the JSON form of a value such as a datetime, or the very same object if it needs no conversion."""
    form = stored(value, "payload")
    # `stored` wraps a converted value in a mark for the worker. The mark is no part of the key.
    return value if form is value else unwrapped(form)


def _is_default(value: object, default: object) -> bool:
    """Whether an argument equals its parameter's default. They are compared as JSON if the argument is JSON."""
    if _as_json(value) is not value:
        return value == default
    try:
        encode(default)
    # The default is not JSON, so it cannot equal an argument that is.
    except InvalidJson:
        return False
    return canonical(value) == canonical(default)


def _digest(arguments: object) -> str:
    return f"args:{hashlib.sha256(canonical(arguments)).hexdigest()[:32]}"
