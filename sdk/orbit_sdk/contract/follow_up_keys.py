"""Recognizes the idempotency keys of follow-up tasks."""

import re

PREFIXES = ("failed:", "settled:")
_KEY = re.compile(f"(?:{'|'.join(PREFIXES)})([0-9a-f]{{32}})(?::[0-9]+)?")


def cause_in(key: str) -> str | None:
    """Return the ID of the task whose end caused this call, or the reference of its outbox entry."""
    match = _KEY.fullmatch(key)
    return None if match is None else match[1]
