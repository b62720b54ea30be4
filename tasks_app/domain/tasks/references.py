"""Finds a task by its reference: a second ID that a client can compute before it submits the task.

The reference is derived from the idempotency key. The Django backend uses it as `result.id` of a task that goes through
the outbox. Only submitted tasks have one: a replay and a task of a plan do not.
"""

import hashlib
from typing import Final

from tasks_app.databases.transactions import reading

# A key can be used again once its record is pruned, so two tasks may share a reference. This selects the newest.
NEWEST_TASK_SQL: Final = "SELECT MAX(r.task_id) FROM orbit_task r WHERE r.reference = %s AND r.namespace_id = %s"


def reference_of(key: str) -> str:
    return hashlib.sha256(key.encode()).hexdigest()[:32]


def resolve(namespace_id: str, reference: str) -> str | None:
    """Returns the ID of the namespace's task with this reference, or None. The caller must check the queue scope."""
    with reading() as tx:
        task_id: str | None = tx.rows(NEWEST_TASK_SQL, [reference, namespace_id])[0][0]
    return task_id
