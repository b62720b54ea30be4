"""Records which arguments and results were converted to JSON, because only those may be converted back.

An annotation alone cannot decide it: a string that was passed for a `UUID` must arrive as a string. A payload lists the
positions and names of its converted arguments in `typed`. A value outside a payload, such as a result, is wrapped.
"""

from collections.abc import Mapping, Sequence
from typing import Any

_MARK = "$orbit.typed"
Arguments = tuple[list[Any], dict[str, Any]]


def wrapped(value: object) -> dict[str, object]:
    return {_MARK: value}


def is_wrapped(value: object) -> bool:
    """Whether the value is wrapped, or is a list with a wrapped item, such as the results of a group."""
    if isinstance(value, list):
        return any(map(is_wrapped, value))
    return isinstance(value, dict) and len(value) == 1 and _MARK in value


def unwrapped(value: Any) -> Any:
    if not is_wrapped(value):
        return value
    return [unwrapped(item) for item in value] if isinstance(value, list) else unwrapped(value[_MARK])


def payload_of(args: Sequence[Any], kwargs: Mapping[str, Any]) -> dict[str, Any]:
    payload: dict[str, Any] = {"args": list(args), "kwargs": dict(kwargs)}
    # The names are sorted, so that `typed` does not depend on the order of a call's keywords.
    for member, places in (("args", range(len(args))), ("kwargs", sorted(kwargs, key=str))):
        for place in places:
            value = payload[member][place]
            if isinstance(value, dict) and is_wrapped(value):
                payload[member][place] = unwrapped(value)
                payload.setdefault("typed", []).append(place)
    return payload


def wrapped_arguments(args: Sequence[Any], kwargs: Mapping[str, Any], typed: Sequence[object]) -> Arguments:
    """The reverse of `payload_of`."""
    return (
        [wrapped(value) if position in typed else value for position, value in enumerate(args)],
        {name: wrapped(value) if name in typed else value for name, value in kwargs.items()},
    )
