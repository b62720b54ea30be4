"""Generates and recognizes idempotency keys.

A key's form tells the server how it can be repeated. A *direct* key, of a call that bypasses the outbox, is not used
again. An *outbox* key is repeated only while its entry is pending. A *workflow* key is computed again in each attempt,
and stands for the same call whatever the submission contains. A key may begin with a *label*, such as Celery's task ID,
by which a search finds it.

A child task's key, "child:ID:…", names its parent. A follow-up task's key, "failed:ID" or "settled:ID", names the task
that it follows.
"""

import hashlib
import re
import secrets

_DIRECT = "orbit-direct:"
_OUTBOX = "django:orbit-outbox:"  # The SDK treats a key that begins with "django:" as generated.
_WORKFLOW = "django:orbit-workflow:"
_WORKFLOW_KEY = re.compile(rf"(?:(?P<label>[0-9a-f-]{{36}}):)?{_WORKFLOW}(?P<task_id>[0-9a-f]{{32}}):[0-9a-f]{{32}}")
_CHILD_KEY = re.compile(r"child:(?P<task_id>[0-9a-f]{32}):.+")
_LABEL = "[!-~]{1,85}"  # This keeps the whole key within the limit of 128 characters.
_RANDOM = "[A-Za-z0-9_-]{22}"  # the form of `secrets.token_urlsafe(16)`

FOLLOW_UP_PREFIXES = ("failed:", "settled:")
_FOLLOW_UP_KEY = re.compile(f"(?:{'|'.join(FOLLOW_UP_PREFIXES)})([0-9a-f]{{32}})(?::[0-9]+)?")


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
