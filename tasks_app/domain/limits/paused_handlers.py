"""Finds the handlers that an operator has paused.

A pause changes no task. The claim index, resource keys and fairness keys all group waiting tasks by handler, so a claim
only leaves out the paused groups, and their tasks delay no others.
"""

from typing import Final

from tasks_app.databases.transactions import Tx

# To follow `FROM orbit_queue q`. It gives one row per paused handler of the queue's namespace, with its number in
# `h.handler_ref`. If no handler is paused, it gives one row in which that column is NULL.
JOIN_SQL: Final = (
    "LEFT JOIN orbit_handler_pause p ON p.namespace_id = q.namespace_id"
    " LEFT JOIN orbit_handler h ON h.namespace_id = p.namespace_id AND h.handler = p.handler"
)


def in_queue(tx: Tx, queue_id: str) -> frozenset[int]:
    rows = tx.rows(f"SELECT h.handler_ref FROM orbit_queue q {JOIN_SQL} WHERE q.queue_id = %s", [queue_id])
    return frozenset(ref for (ref,) in rows if ref is not None)
