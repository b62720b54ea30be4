"""The rules for tags that the server, the SDK and the in-memory Orbit share."""

import json
from collections.abc import Sequence

TAGS_MAX = 10  # of one submission
# The most tags that a child takes from its parent. Without a limit, they could pile up along a chain of descendants.
INHERITED_TAGS_MAX = 40


def tags_of_child(of_parent: Sequence[str], own: Sequence[str]) -> tuple[str, ...]:
    """Return the inherited tags, those of the oldest ancestor first, and then the child's own."""
    return tuple(dict.fromkeys([*of_parent[:INHERITED_TAGS_MAX], *own]))


def encode_tags(tags: Sequence[str]) -> str | None:
    """Return the value of the column `orbit_task.tags`."""
    return json.dumps(tags, ensure_ascii=False) if tags else None


def decode_tags(column: str | None) -> tuple[str, ...]:
    return () if column is None else tuple(json.loads(column))
