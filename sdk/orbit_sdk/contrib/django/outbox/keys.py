"""Derives the columns by which relays group outbox entries.

They hold hashes, so that keys are compared byte for byte whatever the database's collation.
"""

import hashlib
import json
from typing import NamedTuple

from orbit_sdk.contract.outbox.key_rotation import FIRST_WITH_QUEUE, KEY_BITS, QUEUE_BITS
from orbit_sdk.models.tasks import SubmitTask


class EntryKeys(NamedTuple):
    """The values of an entry's two grouping columns.

    `fairness_hash` has a hash of the queue in its high bits, and one of the fairness key in its low bits. `burst` is
    the column that identifies the entry's debounce group.
    """

    fairness_hash: int = 0
    burst: str | None = None


NO_KEYS = EntryKeys()


def keys_of(task: SubmitTask) -> EntryKeys:
    key_hash = 0 if task.fairness_key is None else _hash(task.fairness_key, KEY_BITS)
    # FIRST_WITH_QUEUE is one high bit. It tells these values from those of older releases, which hash only the key.
    fairness_hash = FIRST_WITH_QUEUE + (_hash(task.queue, QUEUE_BITS) << KEY_BITS) + key_hash
    debounce_group = None if task.debounce is None else _digest(task.queue, task.handler, task.debounce.key)[:32]
    return EntryKeys(fairness_hash, debounce_group)


def _hash(name: str, bits: int) -> int:
    return int(_digest(name), 16) % (1 << bits)


def _digest(*parts: object) -> str:
    return hashlib.sha256(json.dumps(parts, default=str).encode()).hexdigest()
