"""Generates and recognizes the idempotency keys of calls that name none.

The form of a generated key tells the server that no later call will use the same key. A *direct* key belongs to a call
that was sent straight to Orbit. An *outbox* key has a different form, because a relay can resend its call for as long
as the outbox entry is pending.
"""

import re
import secrets

_DIRECT = "orbit-direct:"
_OUTBOX = "django:orbit-outbox:"  # Every SDK release treats a key that begins with "django:" as generated.
_LABEL = "[!-~]{1,85}"  # visible ASCII characters; 85 keeps the whole key within the limit of 128
_RANDOM = "[A-Za-z0-9_-]{22}"  # the form of `secrets.token_urlsafe(16)`


def new_direct_key() -> str:
    return _DIRECT + secrets.token_urlsafe(16)


def new_outbox_key(label: str = "") -> str:
    """Return a new outbox key, which begins with `label` so that a search by prefix finds it.

    The label is, for example, the ID of a Celery message. One that does not match _LABEL is left out.
    """
    prefix = f"{label}:" if re.fullmatch(_LABEL, label) else ""
    return prefix + _OUTBOX + secrets.token_urlsafe(16)


def label_of(key: str) -> str | None:
    """Return the label with which an outbox key begins, if it has one."""
    found = re.fullmatch(f"({_LABEL}):{_OUTBOX}{_RANDOM}", key)
    return found[1] if found else None


def is_direct_key(key: str) -> bool:
    return re.fullmatch(_DIRECT + _RANDOM, key) is not None


def is_outbox_key(key: str) -> bool:
    return re.fullmatch(f"(?:{_LABEL}:)?{_OUTBOX}{_RANDOM}", key) is not None
