"""Validates W3C trace contexts. As the standard asks, an invalid one is ignored and causes no error."""

import re
from typing import Final

_TRACEPARENT: Final = re.compile(r"([0-9a-f]{2})-([0-9a-f]{32})-([0-9a-f]{16})-([0-9a-f]{2})(-.*)?", re.ASCII)


def read_traceparent(text: str | None) -> str | None:
    match = _TRACEPARENT.fullmatch(text.strip(" \t")) if text else None
    if match is None:
        return None
    version, trace_id, parent_id, flags, suffix = match.groups()
    # The standard declares the version ff and ids of all zeros invalid.
    if version == "ff" or trace_id == "0" * 32 or parent_id == "0" * 16:
        return None
    if version == "00" and suffix is not None:
        return None  # only later versions allow data after the flags
    return f"00-{trace_id}-{parent_id}-{flags}"


def read_item_traceparents(header: str | None, items: int) -> list[str | None]:
    """The context of each item of a batch, from a comma-separated list. A list of another length is ignored."""
    parts = (header or "").split(",")
    return [read_traceparent(part) for part in parts] if len(parts) == items else [None] * items
