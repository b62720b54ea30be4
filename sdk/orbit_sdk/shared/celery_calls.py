"""Decides what people may see of a Celery task's payload.

A caller hides arguments by giving its own `argsrepr` and `kwargsrepr`, and Orbit then shows only those. An encoded body
is never decoded, because it may be a pickle.
"""

import json
from collections import UserList
from collections.abc import Iterator
from typing import Any, NamedTuple

VERSION = "celery"  # of the handler of every Celery task
REPRS = ("argsrepr", "kwargsrepr")
# The admin sites look for these texts in SQL, so that a search cannot match hidden arguments. Every Celery payload has
# the first, and one that hides nothing has the second too.
MESSAGE_MARK, SHOWN_MARK = '"celery":{"reference":"', '"hidden":false,"headers":{'


class CeleryCall(NamedTuple):
    id: str
    argsrepr: str
    kwargsrepr: str
    is_hidden: bool  # The payload may contain something that its caller has hidden.
    has_json: bool


def celery_call(payload: str) -> CeleryCall | None:
    """Return None for any text but a whole payload of a Celery task."""
    if '"celery"' not in payload:
        return None
    try:
        # Numbers stay text, so that they keep their digits for the comparison in `_may_hide`.
        document = json.loads(payload, parse_int=str, parse_float=str)
    except ValueError:
        return None
    match document:
        case {"celery": {"reference": str(), "headers": dict(headers)} as envelope}:
            is_hidden = envelope["hidden"] if "hidden" in envelope else _may_hide(document, headers)
        # The message was too large for Orbit or not valid there. The payload has only its ID and descriptions.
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


def _may_hide(document: dict[str, Any], headers: dict[str, Any]) -> bool:
    """Guess whether a payload of release 1.6.0, which has no `hidden` flag, has hidden arguments."""
    if "args" not in document or has_hiding_signature(document):
        return True
    # A repr may escape an apostrophe.
    descriptions = " ".join(str(headers.get(name)) for name in REPRS).replace("\\'", "'")
    parts = parts_of([document["args"], document.get("kwargs")])
    return any(str(part) not in descriptions for part in parts if not isinstance(part, dict | list))


def has_hiding_signature(value: object) -> bool:
    return any(signature["options"].get(name) is not None for signature in signatures_in(value) for name in REPRS)


def signatures_in(value: object) -> Iterator[dict[str, Any]]:
    """Yield the calls that a message carries for later: its chain, chord and callbacks, or signatures as arguments."""
    for part in parts_of(value):
        if isinstance(part, dict) and isinstance(part.get("task"), str) and isinstance(part.get("options"), dict):
            yield part


def parts_of(value: object) -> Iterator[object]:
    # A value that is sent as a pickle can contain itself.
    pending, seen = [value], set()
    while pending:
        part = pending.pop()
        if isinstance(part, dict | list | tuple | set | frozenset | UserList):
            if id(part) in seen:
                continue
            seen.add(id(part))
            if isinstance(part, dict):
                pending += [*dict.keys(part), *dict.values(part)]
            else:
                pending += iter(part)
        yield part
