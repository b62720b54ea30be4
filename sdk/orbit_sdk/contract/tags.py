"""The limits of tags, their inheritance and their stored form."""

import json
from collections.abc import Sequence

TAGS_MAX = 10  # of one submission
# Without a limit, tags could pile up along a chain of descendants.
INHERITED_TAGS_MAX = 40


def tags_of_child(of_parent: Sequence[str], own: Sequence[str]) -> tuple[str, ...]:
    return tuple(dict.fromkeys([*of_parent[:INHERITED_TAGS_MAX], *own]))


def encode_tags(tags: Sequence[str]) -> str | None:
    return json.dumps(tags, ensure_ascii=False) if tags else None


def decode_tags(column: str | None) -> tuple[str, ...]:
    return () if column is None else tuple(json.loads(column))
