"""Recognizes the unique keys that `unique=True` derives from a call's arguments.

Releases can derive different keys from one call. Under a repeated idempotency key, the payloads decide whether two
calls are the same, so a difference between two derived keys is no conflict.
"""

import re

_DERIVED = re.compile("args:[0-9a-f]{32}")


def is_derived(unique_key: object) -> bool:
    return isinstance(unique_key, str) and _DERIVED.fullmatch(unique_key) is not None
