"""Identifies a task's work independently of its id, so that a worker can recognize work that it has committed.

An origin is `<digest>:<seconds>`. The digest comes from the idempotency key, so a task that is submitted again after a
restore has the same one. Once Orbit has forgotten a key, a client can use it for other work. The seconds are the time
of acceptance, which tells those uses apart. A replay inherits the whole origin.

The worker protocol imports this module, so it must not need the models.
"""

import hashlib
import json
from typing import TYPE_CHECKING

from tasks_app.instants import US_PER_SECOND

if TYPE_CHECKING:
    from tasks_app.domain.core.records.rows import TaskRow


def origin_of(task_id: str, stored: str | None) -> str:
    """Returns a task's origin. A task that was stored without one is identified by its id."""
    return stored or f"{task_id}:0"


def new_origin(namespace_id: str, operation: str, key: str, now_us: int) -> str:
    return f"{_digest(namespace_id, operation, key)}:{now_us // US_PER_SECOND}"


def child_origin(parent: TaskRow, key: str, handler: str, payload: str) -> str | None:
    """Returns the origin of a child whose idempotency key contains its parent's id, and None for any other child.

    A parent that is submitted again after a restore gets a new id, so the digest uses the parent's origin in place of
    that id. The rest of the key may be only a counter, so the handler and payload are included too. The children of a
    replay are new work, and get None.
    """
    if parent.origin is None or parent.replayed_from is not None or parent.task_id not in key:
        return None
    digest, _, seconds = parent.origin.partition(":")
    return f"{_digest(digest, handler, payload, *key.split(parent.task_id))}:{seconds}"


def _digest(*parts: str) -> str:
    return hashlib.sha256(json.dumps(parts).encode()).hexdigest()[:32]
