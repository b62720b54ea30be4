"""Derives the columns by which relays group outbox entries.

They hold hashes, so that keys are compared byte for byte whatever the database's collation.
"""

import hashlib
import json
from typing import NamedTuple

from orbit_sdk.models.tasks import SubmitTask


class EntryKeys(NamedTuple):
    fairness_hash: int = 0
    burst: str | None = None


NO_KEYS = EntryKeys()


def keys_of(task: SubmitTask) -> EntryKeys:
    """The keys of a submission that `outbox.encode_request` accepts."""
    if task.fairness_key is None and task.debounce is None:
        return NO_KEYS
    # 15 hex digits fit a signed 64-bit column, and 0 is for entries without a key.
    fairness_hash = 0 if task.fairness_key is None else int(_digest(task.fairness_key)[:15], 16) + 1
    burst = None if task.debounce is None else _digest(task.queue, task.handler, task.debounce.key)[:32]
    return EntryKeys(fairness_hash, burst)


def _digest(*parts: object) -> str:
    return hashlib.sha256(json.dumps(parts, default=str).encode()).hexdigest()
