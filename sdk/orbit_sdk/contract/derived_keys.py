"""Recognizes the keys of `unique=True`. Releases can derive different ones from one call, which is no conflict."""

import re

_DERIVED = re.compile("args:[0-9a-f]{32}")


def is_derived(unique_key: object) -> bool:
    return isinstance(unique_key, str) and _DERIVED.fullmatch(unique_key) is not None
