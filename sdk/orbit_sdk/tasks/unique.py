"""Derives the key of `unique=True` from a call's arguments.

The format must never change: during a deploy, two versions of the SDK must give one call the same key.
"""

import hashlib
from collections.abc import Mapping, Sequence
from inspect import Signature

from orbit_sdk.encoding.jsoncodec import InvalidJson, canonical, encode, invalid_value_path
from orbit_sdk.errors import InvalidRequest


def key_of_arguments(signature: Signature, args: Sequence[object], kwargs: Mapping[str, object]) -> str:
    """A digest that is equal for calls that give each parameter the same JSON value. Raises InvalidRequest."""
    as_passed = {"args": list(args), "kwargs": dict(kwargs)}
    try:
        encode(as_passed)
    except InvalidJson as error:
        raise InvalidRequest("task", f"{invalid_value_path({'payload': as_passed}) or 'payload'}: {error}") from None
    try:
        bound = signature.bind(*args, **kwargs).arguments
    except TypeError:  # A decorator can accept other arguments than the function that it wraps.
        return _digest(list(as_passed.values()))
    # Defaults are left out, so that keys stay the same when the function gains an optional parameter.
    parameters = signature.parameters
    return _digest({name: value for name, value in bound.items() if not _is_default(value, parameters[name].default)})


def _is_default(value: object, default: object) -> bool:
    try:
        encode(default)
    except InvalidJson:  # No call can pass this default, or the parameter has none.
        return False
    return canonical(value) == canonical(default)


def _digest(arguments: object) -> str:
    return f"args:{hashlib.sha256(canonical(arguments)).hexdigest()[:32]}"
