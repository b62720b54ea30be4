"""Changes some settings of a fairness key, also on a server that can only replace all of them.

The client runs the generator: it sends each yielded call, and passes back the verified result or raises the error.
"""

from collections.abc import Mapping
from dataclasses import asdict
from functools import partial
from typing import Any

from orbit_sdk.client.answers import one
from orbit_sdk.client.repeating import Script
from orbit_sdk.encoding.wire import Answer, Call, Request, post, query_of
from orbit_sdk.errors import MethodNotAllowed, UnverifiableResponse
from orbit_sdk.models.queues import QueueKey

_SETTINGS = ("weight", "max_running", "start_rate", "paused")


def change_key(path: str, key: str, changes: Mapping[str, Any]) -> Script[QueueKey]:
    """Apply `changes` to a fairness key, and return it. Without `changes`, the key returns to the defaults.

    If the server is too old for PATCH, this reads the current settings and replaces all of them.
    """
    verify = one(QueueKey, "key", key=key)  # It reads the response's member "key", and checks that it is this key.
    changed: QueueKey
    # PATCH changes only the given settings. POST replaces all, and gives the omitted ones their defaults.
    try:
        changed = yield post(path, {"key": key, **changes}, verify, method="PATCH" if changes else "POST")
    except MethodNotAllowed:
        current = yield Call(Request("GET", path, query_of(key=key)), partial(_read_settings, key), (200,))
        changed = yield post(path, {"key": key, **current, **changes}, verify)
    return changed


def _read_settings(key: str, answer: Answer) -> dict[str, Any]:
    """Return the key's current settings from a list response, or an empty dict if it is not listed."""
    listed: list[QueueKey] = answer.member("items", list[QueueKey])
    if any(found.key != key for found in listed):
        raise UnverifiableResponse("the response lists another key")
    return {name: asdict(listed[0])[name] for name in _SETTINGS} if listed else {}
