"""Finds a task by its reference.

Replays and the tasks of plans have none. The reference of a submit that joined a unique task leads to that task.
"""

import hashlib

from tasks_app.databases.dialect import Query
from tasks_app.databases.transactions import reading


def reference_of(key: str) -> str:
    return hashlib.sha256(key.encode()).hexdigest()[:32]


def newest_task_query(namespace_id: str, reference: str | None) -> Query:
    """Selects the newest task with this reference. A key can be used again once its record is pruned."""
    return (
        "SELECT MAX(named.task_id) FROM ("
        "SELECT r.task_id FROM orbit_task r WHERE r.reference = %s AND r.namespace_id = %s UNION ALL"
        " SELECT j.task_id FROM orbit_joined_call j WHERE j.reference = %s AND j.namespace_id = %s) named",
        [reference, namespace_id] * 2,
    )


def resolve(namespace_id: str, reference: str) -> str | None:
    """The caller must check the queue scope."""
    with reading() as tx:
        task_id: str | None = tx.rows(*newest_task_query(namespace_id, reference))[0][0]
    return task_id
