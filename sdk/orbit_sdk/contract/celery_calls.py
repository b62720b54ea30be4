"""Decides what people may see of a Celery task's payload.

A caller hides arguments by giving its own `argsrepr` and `kwargsrepr`, and Orbit then shows only those. An encoded body
is never decoded, because it may be a pickle.
"""

import json
from collections import UserList
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple

VERSION = "celery"  # of the handler of every Celery task
REPRS = ("argsrepr", "kwargsrepr")
# The admin sites look for these texts in SQL, so that a search cannot match hidden arguments. Every Celery payload has
# the first, and one that hides nothing has the second too.
MESSAGE_MARK, SHOWN_MARK = '"celery":{"reference":"', '"hidden":false,"headers":{'
_OBJECTS = (dict, frozendict)
_CONTAINERS = (*_OBJECTS, list, tuple, set, frozenset, UserList)
_SCALARS = frozenset({str, int, float, bool, type(None)})


class CeleryCall(NamedTuple):
    id: str
    argsrepr: str
    kwargsrepr: str
    is_hidden: bool  # The payload may contain something that its caller has hidden.
    has_json: bool  # The arguments are stored as JSON.


def celery_call(payload: str) -> CeleryCall | None:
    """Return None for any text but a whole payload of a Celery task."""
    if '"celery"' not in payload:
        return None
    try:
        # `int` would refuse a very long number.
        document = json.loads(payload, parse_int=str)
    except ValueError:
        return None
    match document:
        case {"celery": {"reference": str(), "headers": dict(headers)} as envelope}:
            is_hidden = envelope.get("hidden", True)
        # The message exceeded Orbit's limits, so the payload has only its ID and descriptions.
        case {"celery": {"reference": str(), "id": _} as headers}:
            is_hidden = False
        case _:
            return None
    # Celery's description of the outer call would reveal what a signature among its arguments hides.
    reprs = {} if has_hiding_signature([document.get("args"), document.get("kwargs")]) else headers
    argsrepr, kwargsrepr = str(reprs.get("argsrepr", "…")), str(reprs.get("kwargsrepr", ""))
    return CeleryCall(str(headers.get("id", "")), argsrepr, kwargsrepr, bool(is_hidden), "args" in document)


def hides_arguments(payload: str) -> bool:
    call = celery_call(payload)
    return call is not None and call.is_hidden


def shown_payload(payload: str) -> str:
    call = celery_call(payload)
    if call is None or not call.is_hidden:
        return payload
    return json.dumps({"celery": {"id": call.id, "argsrepr": call.argsrepr, "kwargsrepr": call.kwargsrepr}})


def has_hiding_signature(value: object) -> bool:
    return any(map(is_hiding, signatures_in(value)))


def is_hiding(signature: Mapping[str, Any]) -> bool:
    return any(signature["options"].get(name) is not None for name in REPRS)


def signatures_in(value: object) -> Iterator[Mapping[str, Any]]:
    """Yield the calls that a message carries for later: its chain, chord and callbacks, or signatures as arguments."""
    for part in _containers_in([value]):
        if (
            isinstance(part, _OBJECTS)
            and isinstance(part.get("task"), str)
            and isinstance(part.get("options"), _OBJECTS)
        ):
            yield part


def _containers_in(outermost: Iterable[object]) -> Iterator[Iterable[object]]:
    """Yield each container once, because a value that is sent as a pickle can contain itself."""
    pending, seen = [outermost], set()
    while pending:
        container = pending.pop()
        if id(container) not in seen:
            seen.add(id(container))
            yield container
            # The test for UserList, an abstract class, is slow, so the common types are ruled out first.
            others = [part for part in _parts_of(container) if type(part) not in _SCALARS]
            pending += [part for part in others if isinstance(part, _CONTAINERS)]


def _parts_of(container: Iterable[object]) -> Iterable[object]:
    if isinstance(container, frozendict):
        container = dict(container)
    return [*dict.keys(container), *dict.values(container)] if isinstance(container, dict) else container
