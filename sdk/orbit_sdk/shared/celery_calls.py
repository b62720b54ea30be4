"""What people may see of a Celery task's payload. A caller hides arguments with `argsrepr` and `kwargsrepr`.

`contrib/celery/messages.py` has the payload's shapes. An encoded body is never decoded, because it may be a pickle.
"""

import json
from collections import UserList
from collections.abc import Iterator
from typing import Any, NamedTuple

VERSION = "celery"  # of the handler of every Celery task
REPRS = ("argsrepr", "kwargsrepr")
# For queries: a text in every stored payload, and one in those whose sender has found that nothing is hidden.
MESSAGE_MARK, SHOWN_MARK = '"celery":{"reference":"', '"hidden":false,"headers":{'


class CeleryCall(NamedTuple):
    id: str
    argsrepr: str
    kwargsrepr: str
    is_hidden: bool  # The payload may contain something that its caller has hidden.
    has_json: bool  # The payload has the members `args` and `kwargs`.


def celery_call(payload: str) -> CeleryCall | None:
    """None unless the text is the whole payload of a Celery task."""
    if '"celery"' not in payload:
        return None
    try:
        document = json.loads(payload, parse_int=str, parse_float=str)
    except ValueError:
        return None
    match document:
        case {"celery": {"reference": str(), "headers": dict(headers)} as own}:
            is_hidden = own["hidden"] if "hidden" in own else _may_hide(document, headers)
        case {"celery": {"reference": str(), "id": _} as headers}:
            is_hidden = False
        case _:
            return None
    reprs = {} if has_hiding_signature([document.get("args"), document.get("kwargs")]) else headers
    argsrepr, kwargsrepr = str(reprs.get("argsrepr", "…")), str(reprs.get("kwargsrepr", ""))
    return CeleryCall(str(headers.get("id", "")), argsrepr, kwargsrepr, bool(is_hidden), "args" in document)


def hides_arguments(payload: str) -> bool:
    call = celery_call(payload)
    return call is not None and call.is_hidden


def shown_payload(payload: str) -> str:
    """The payload, or only the caller's description of it."""
    call = celery_call(payload)
    if call is None or not call.is_hidden:
        return payload
    return json.dumps({"celery": {"id": call.id, "argsrepr": call.argsrepr, "kwargsrepr": call.kwargsrepr}})


def _may_hide(document: dict[str, Any], headers: dict[str, Any]) -> bool:
    """Release 1.6.0 did not record who wrote the descriptions, so they must contain every key and value."""
    if "args" not in document or has_hiding_signature(document):
        return True
    described = " ".join(str(headers.get(name)) for name in REPRS).replace("\\'", "'")
    parts = parts_of([document["args"], document.get("kwargs")])
    return any(str(part) not in described for part in parts if not isinstance(part, dict | list))


def has_hiding_signature(value: object) -> bool:
    return any(one["options"].get(name) is not None for one in signatures_in(value) for name in REPRS)


def signatures_in(value: object) -> Iterator[dict[str, Any]]:
    """The calls that a message carries for later: its chain, chord and callbacks, or signatures as arguments."""
    for part in parts_of(value):
        if isinstance(part, dict) and isinstance(part.get("task"), str) and isinstance(part.get("options"), dict):
            yield part


def parts_of(value: object) -> Iterator[object]:
    """The value with all the keys and items in it. A value that is sent as a pickle can contain itself."""
    pending, seen = [value], set()
    while pending:
        part = pending.pop()
        if isinstance(part, dict | list | tuple | set | frozenset | UserList):
            if id(part) in seen:
                continue
            seen.add(id(part))
            pending += [*dict.keys(part), *dict.values(part)] if isinstance(part, dict) else iter(part)
        yield part
