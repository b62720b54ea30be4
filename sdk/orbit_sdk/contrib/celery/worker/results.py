"""Converts a task's return value to Orbit's copy of it, from which Celery's backend can be updated after a crash.

A JSON value within Orbit's limits is stored as it is. Anything else is an object whose only member is `__celery__`.
That member, the *mark*, has one of three values:

- The serialized value in base64, with its content type.
- A *note*, `{"omitted": reason}`, if the value is too large or cannot be serialized.
- The text "ignored", if the task raised `Ignore`.
"""

import base64
import json
from typing import Any

from celery.exceptions import Ignore
from celery.worker.request import Request
from kombu import serialization
from kombu.exceptions import EncodeError

from orbit_sdk.contract.limits import RESULT_BYTES_MAX
from orbit_sdk.contrib.celery import internals
from orbit_sdk.contrib.celery.messages import JSON, as_text, fits_orbit
from orbit_sdk.worker.outcomes import Fail

_MARK = "__celery__"
NOT_KEPT = "INVALID_RESULT"  # the error code of a task that fails because its result is only a note
IGNORED = {_MARK: "ignored"}


def stored(request: Request, value: object) -> Any:
    """Return Orbit's copy of a return value.

    A value that Orbit cannot keep becomes a note, because that must not fail a task that has done its work.
    """
    # A later task needs the value as its argument, even if the result is ignored.
    has_successor = any(request.request_dict.get(name) for name in ("chain", "callbacks", "chord"))
    if value is None or (internals.ignores_result(request) and not has_successor):
        return None
    backend = request.task.backend
    try:
        content_type, encoding, data = serialization.dumps(backend.prepare_value(value), backend.serializer)
    except EncodeError:
        return {_MARK: {"omitted": f"a {type(value).__name__} that {backend.serializer} cannot serialize"}}
    if content_type == JSON:
        plain = json.loads(data)
        # A value that has the mark itself would be misread, so it is wrapped too.
        if fits_orbit(plain, RESULT_BYTES_MAX) and not (isinstance(plain, dict) and _MARK in plain):
            return plain
    body = base64.b64encode(data.encode() if isinstance(data, str) else data).decode()
    opaque = {_MARK: {"content_type": content_type, "content_encoding": encoding, "body": body}}
    if fits_orbit(opaque, RESULT_BYTES_MAX):
        return opaque
    return {_MARK: {"omitted": f"larger than {RESULT_BYTES_MAX} bytes"}}


def restored(request: Request, result: Any) -> Any:
    """Reverse `stored`. Raises Ignore if the task's function did, and Fail for a note."""
    if result == IGNORED:
        raise Ignore()
    require_complete(result)
    match result:
        case {"__celery__": {"content_type": content_type, "content_encoding": encoding, "body": body}}:
            accept = request.task.backend.accept
            return serialization.loads(base64.b64decode(body), content_type, encoding, accept=accept)
    # Plain JSON goes through Celery's decoder too, which restores the types that it has tagged, such as dates.
    return serialization.loads(as_text(result), JSON, "utf-8", force=True)


def require_complete(result: Any) -> None:
    """Raise Fail for a note. This is for callers that need the value itself, such as an atomic task's commit."""
    match result:
        case {"__celery__": {"omitted": reason}}:
            raise Fail(NOT_KEPT, f"Orbit cannot keep the task's result, which is {reason}")
