"""Derives the key of `unique=True` from a call's arguments.

The format must never change: during a deploy, two versions of the SDK must give one call the same key.
"""

import hashlib
from collections.abc import Collection, Mapping, Sequence

from orbit_sdk.encoding.jsoncodec import InvalidJson, canonical, encode, invalid_value_path
from orbit_sdk.errors import InvalidRequest
from orbit_sdk.tasks.parameters import Parameters


def key_of_arguments(
    parameters: Parameters, args: Sequence[object], kwargs: Mapping[str, object], ignored: Collection[str]
) -> str:
    """A digest that is equal for calls that give each parameter the same JSON value. Raises InvalidRequest."""
    as_passed = {"args": list(args), "kwargs": dict(kwargs)}
    try:
        encode(as_passed)
    except InvalidJson as error:
        raise InvalidRequest("task", f"{invalid_value_path({'payload': as_passed}) or 'payload'}: {error}") from None
    named = parameters.by_name(args, {name: value for name, value in kwargs.items() if name not in ignored})
    # Defaults are left out, so that keys stay the same when the function gains an optional parameter.
    defaults = parameters.defaults_for(args)
    left_out = {name for name in named.keys() & defaults.keys() if _is_default(named[name], defaults[name])}
    left_out |= set(ignored).intersection(parameters.positional) - parameters.presumed_positions
    return _digest({name: value for name, value in named.items() if name not in left_out})


def _is_default(value: object, default: object) -> bool:
    try:
        encode(default)
    except InvalidJson:  # No call can pass this default.
        return False
    return canonical(value) == canonical(default)


def _digest(arguments: object) -> str:
    return f"args:{hashlib.sha256(canonical(arguments)).hexdigest()[:32]}"
