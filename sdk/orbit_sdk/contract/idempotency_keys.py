"""Generates and recognizes idempotency keys, and compares two calls that use the same one.

A key's form tells the server how it can be repeated. A *direct* key, of a call that bypasses the outbox, is not used
again. An *outbox* key is repeated only while its entry is pending. A *workflow* key is computed again in each attempt,
and stands for the same call whatever the submission contains. A key may begin with a *label*, such as Celery's task ID,
by which a search finds it.

A child task's key, "child:ID:…", names its parent. A follow-up task's key, "failed:ID" or "settled:ID", names the task
that it follows.

A *digest* tells whether two uses of a key differ only in options, after the first task has been deleted. It is a hash
of the call, followed by a short hash of each option. Digests are stored, so the form cannot change.
"""

import hashlib
import json
import re
import secrets
from collections.abc import Collection, Mapping

_DIRECT = "orbit-direct:"
_OUTBOX = "django:orbit-outbox:"  # Every SDK release treats a key that begins with "django:" as generated.
_WORKFLOW = "django:orbit-workflow:"
_WORKFLOW_KEY = re.compile(rf"(?:(?P<label>[0-9a-f-]{{36}}):)?{_WORKFLOW}(?P<task_id>[0-9a-f]{{32}}):[0-9a-f]{{32}}")
_CHILD_KEY = re.compile(r"child:(?P<task_id>[0-9a-f]{32}):.+")
_LABEL = "[!-~]{1,85}"  # This keeps the whole key within the limit of 128 characters.
_RANDOM = "[A-Za-z0-9_-]{22}"  # the form of `secrets.token_urlsafe(16)`

FOLLOW_UP_PREFIXES = ("failed:", "settled:")
_FOLLOW_UP_KEY = re.compile(f"(?:{'|'.join(FOLLOW_UP_PREFIXES)})([0-9a-f]{{32}})(?::[0-9]+)?")

# The members of a submission that a task's definition can set.
OPTIONS = (
    "queue_id", "handler_version", "priority", "retry", "attempt_timeout_ms", "expires_in_ms", "resource_key",
    "fairness_key", "debounce", "unique_key", "sensitive", "sequence_key",
)  # fmt: skip
_CALL = ("handler", "payload_version", "available_at", "delay_ms", "parent_task_id")
_CALL_DIGITS, _OPTION_DIGITS = 32, 8

_DERIVED = re.compile("args:[0-9a-f]{32}")


def new_direct_key() -> str:
    return _DIRECT + secrets.token_urlsafe(16)


def new_outbox_key(label: str = "") -> str:
    """Return a random outbox key that begins with `label`, unless that is invalid."""
    prefix = f"{label}:" if re.fullmatch(_LABEL, label) else ""
    return prefix + _OUTBOX + secrets.token_urlsafe(16)


def workflow_key(first_task_id: str, call: str) -> str:
    """Return the key of a call that a workflow makes. `call` is any text that tells it from the workflow's others.

    `first_task_id` is the workflow's ID, or for a replay that of the task whose work it continues.
    """
    return f"{_WORKFLOW}{first_task_id}:{hashlib.sha256(call.encode(errors='backslashreplace')).hexdigest()[:32]}"


def label_of(key: str) -> str | None:
    found = re.fullmatch(f"(?P<label>{_LABEL}):{_OUTBOX}{_RANDOM}", key) or _WORKFLOW_KEY.fullmatch(key)
    return found["label"] if found else None


def repeating_task_of(key: str) -> str | None:
    """Return the ID of the workflow or parent whose attempts and replays repeat this key, if there is one."""
    found = _WORKFLOW_KEY.fullmatch(key) or _CHILD_KEY.fullmatch(key)
    return found["task_id"] if found else None


def is_generated_key(key: str) -> bool:
    return is_outbox_key(key) or is_direct_key(key) or is_workflow_key(key)


def is_workflow_key(key: str) -> bool:
    return _WORKFLOW_KEY.fullmatch(key) is not None


def is_direct_key(key: str) -> bool:
    return re.fullmatch(_DIRECT + _RANDOM, key) is not None


def is_outbox_key(key: str) -> bool:
    return re.fullmatch(f"(?:{_LABEL}:)?{_OUTBOX}{_RANDOM}", key) is not None


def cause_in(key: str) -> str | None:
    """Return the ID or reference of the task that a follow-up task with this key follows."""
    match = _FOLLOW_UP_KEY.fullmatch(key)
    return None if match is None else match[1]


def is_call(payload_members: Collection[str]) -> bool:
    """Whether the payload is that of a Django task or an App task."""
    return set(payload_members) - {"id", "priority", "typed"} == {"args", "kwargs"}


def call_digest(submission: Mapping[str, object], payload: Mapping[str, str]) -> str:
    """Return the digest. `submission` must have its defaults, and `payload` the canonical text of each member."""
    call = [submission.get(name) for name in _CALL] + [payload.get(name) for name in ("args", "kwargs", "typed")]
    options = {name: submission.get(name) for name in OPTIONS}
    # Django's own priority is compared, because it can be converted to different priorities of Orbit.
    options["priority"] = payload.get("priority", options["priority"])
    # `unique=True` *derives* a unique key from the arguments. Releases differ in how, so its value must not count.
    if is_derived(options["unique_key"]):
        options["unique_key"] = True
    # The form of stored digests cannot gain a hash, so this last, optional one includes `sequence_on_failure`.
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
