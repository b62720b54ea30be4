"""Tells whether two uses of an idempotency key differ only in options, after the first task has been deleted.

A digest is a hash of the call, followed by a short hash of each option. Digests are stored, so the form cannot change.
"""

import hashlib
import json
import re
from collections.abc import Collection, Mapping

# The members of a submission that a task's definition can set.
OPTIONS = (
    "queue_id", "handler_version", "priority", "retry", "attempt_timeout_ms", "expires_in_ms", "resource_key",
    "fairness_key", "debounce", "unique_key", "sensitive", "sequence_key",
)  # fmt: skip
_CALL = ("handler", "payload_version", "available_at", "delay_ms", "parent_task_id")
_CALL_DIGITS, _OPTION_DIGITS = 32, 8

_DERIVED = re.compile("args:[0-9a-f]{32}")


def is_call(payload_members: Collection[str]) -> bool:
    """Whether the payload is that of a Django task or an App task."""
    return set(payload_members) - {"id", "priority", "typed"} == {"args", "kwargs"}


def call_digest(submission: Mapping[str, object], payload: Mapping[str, str]) -> str:
    """`submission` must have its defaults, and `payload` the canonical text of each member."""
    call = [submission.get(name) for name in _CALL] + [payload.get(name) for name in ("args", "kwargs", "typed")]
    options = {name: submission.get(name) for name in OPTIONS}
    # Django's own priority is compared, because it can be converted to different priorities of Orbit.
    options["priority"] = payload.get("priority", options["priority"])
    # Releases can derive different keys for `unique=True`, so only the fact that the key is derived counts.
    if is_derived(options["unique_key"]):
        options["unique_key"] = True
    # The column has no room for another hash, so this last, optional one includes `sequence_on_failure`.
    sequence_key = options.pop("sequence_key")
    if sequence_key is not None:
        options["sequence_key"] = [sequence_key, submission.get("sequence_on_failure") == "continue"]
    return _hash(call, _CALL_DIGITS) + "".join(_hash(value, _OPTION_DIGITS) for value in options.values())


def different_options(first: str | None, second: str | None) -> list[str] | None:
    """Return the options that differ, or None unless both digests are of the same call."""
    if first is None or second is None or first[:_CALL_DIGITS] != second[:_CALL_DIGITS]:
        return None
    different = []
    for index, name in enumerate(OPTIONS):
        start = _CALL_DIGITS + index * _OPTION_DIGITS
        end = start + _OPTION_DIGITS
        if first[start:end] != second[start:end]:
            different.append(name)
    return different


def _hash(value: object, digits: int) -> str:
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()[:digits]


def is_derived(unique_key: object) -> bool:
    return isinstance(unique_key, str) and _DERIVED.fullmatch(unique_key) is not None
