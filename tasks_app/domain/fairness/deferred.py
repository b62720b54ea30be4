"""Spares the lock on a queue's row when a server claims or ends tasks whose fairness keys have no limits.

Such tasks affect only the order of the keys, which a job can write a little later. Until then, this server's claims see
the changes in `unwritten`, which has one *batch* for each queue.

A transaction that sets a limit locks all count parts, and `apply` locks this server's part before it checks for limits.
So either the check sees the new limit, or the other transaction waits and then counts these tasks against it.
"""

import threading
from collections.abc import Collection, Sequence
from functools import partial
from typing import Final, NamedTuple

from tasks_app.contract.key_choice import ServedKey
from tasks_app.databases import dialect
from tasks_app.databases.dialect import Query
from tasks_app.databases.transactions import Restart, Tx
from tasks_app.domain.fairness.changes import KeyChanges
from tasks_app.domain.limits import count_parts, key_gates

CHANGES_MAX: Final = 500  # unwritten keys and turns of one queue; beyond this, transactions wait for its lock


class Batch(NamedTuple):
    keys: tuple[str, ...] = ()  # once for each transaction that has changed the key
    turns: tuple[ServedKey, ...] = ()


class Unwritten:
    def __init__(self) -> None:
        self.wakeup = threading.Event()
        self.queues_with_limits: set[str] = set()  # those in which some key was last seen with a limit or a pause
        self._batches: dict[str, Batch] = {}
        self._lock = threading.Lock()

    def of(self, queue_id: str) -> Batch:
        return self._batches.get(queue_id, Batch())

    def queue_ids(self) -> set[str]:
        with self._lock:
            return set(self._batches)

    def add(self, changes: KeyChanges) -> None:
        with self._lock:
            for queue_id, queue in changes.queues.items():
                keys, turns = self.of(queue_id)
                self._batches[queue_id] = Batch((*keys, *queue.keys), (*turns, *queue.turns))
        self.wakeup.set()

    def remove(self, queue_id: str, written: Batch) -> None:
        """Changes that were added since `of` returned the batch remain."""
        with self._lock:
            keys, turns = self.of(queue_id)
            rest = Batch(keys[len(written.keys) :], turns[len(written.turns) :])
            self._batches[queue_id] = rest
            if not rest.keys and not rest.turns:
                del self._batches[queue_id]


unwritten = Unwritten()


def applies_to(queue_id: str) -> bool:
    """Whether this process has a part in the queue and is a server, since only servers write the batches."""
    return bool(count_parts.this_process.incarnation) and queue_id in count_parts.this_process.parts


def is_possible(tx: Tx, changes: KeyChanges, locked_parts: Collection[str]) -> bool:
    """Whether the changes can be deferred. `locked_parts` names the queues whose parts the transaction will write."""
    for queue_id, queue in changes.queues.items():
        if not applies_to(queue_id):
            return False
        batch = unwritten.of(queue_id)
        if len(batch.keys) + len(batch.turns) >= CHANGES_MAX:
            return False
        adds_tasks = queue.has_new_tasks or any(change.groups for change in queue.keys.values())
        if adds_tasks:
            # If the server crashed before writing the rows of new claimable tasks, claims would not find them.
            return False
        moves_tasks = any(change.slots or change.claimed or change.starts for change in queue.keys.values())
        # Without the part's lock, a limit that is being set would not wait for this transaction.
        if moves_tasks and queue_id not in locked_parts:
            return False
    if unwritten.queues_with_limits.isdisjoint(changes.queues):
        return True
    # The limits that this server remembers may be gone, or may concern other keys.
    rows = tx.rows(*_limits_query(tx, changes))
    unwritten.queues_with_limits.difference_update(queue_id for queue_id, has_limits, _ in rows if not has_limits)
    return not any(is_affected for _, _, is_affected in rows)


def apply(tx: Tx, changes: KeyChanges, *, after: Sequence[Query]) -> list[int]:
    """Runs the statements in `after`, which must lock this server's count parts, and returns their row counts.

    The changed keys are checked after those statements. Raises Restart if one has a limit or a pause.
    """
    row_counts, (rows,) = tx.script_then_queries(after, [_limits_query(tx, changes)])
    limited = [queue_id for queue_id, _, is_affected in rows if is_affected]
    if limited:
        # A limit needs the queue's lock, which precedes the part's in the lock order, so it is too late to take it. The
        # transaction runs again instead, and `is_possible` then knows of the limit.
        raise Restart("a fairness key has a limit", partial(unwritten.queues_with_limits.update, limited))
    tx.after_commit(partial(unwritten.add, changes))
    return row_counts


def _limits_query(tx: Tx, changes: KeyChanges) -> Query:
    """Selects each queue, whether any of its keys has a limit or a pause, and whether a changed key has."""
    selects, params = [], []
    for queue_id, queue in changes.queues.items():
        is_affected = "FALSE"
        if queue.keys:
            is_affected = (
                "COALESCE(q.key_max_running, q.key_start_rate_starts, (SELECT 1 FROM orbit_fairness_key"
                f" WHERE queue_id = %s AND fairness_key IN ({dialect.placeholders(queue.keys)})"
                " AND (paused OR COALESCE(max_running, start_rate_starts) IS NOT NULL) LIMIT 1)) IS NOT NULL"
            )
            params += [queue_id, *queue.keys]
        columns = f"q.queue_id, {key_gates.HAS_KEY_LIMITS_SQL}, {is_affected}"
        selects.append(f"SELECT {columns} FROM orbit_queue q WHERE q.queue_id = %s")
        params.append(queue_id)
    return tx.dialect.union_all(selects), params
