"""Delivers earlier cancels before a call that has a unique key or a debounce key.

If the call arrived first, Orbit could merge it with the task that is about to be canceled. The outbox has no column for
the unique key, so a call waits for the earlier cancels of all unique and debounced tasks in its queue.
"""

from collections.abc import Sequence

from .key_rotation import FIRST_WITH_QUEUE, KEY_BITS
from .statements import COMMAND_TABLE, ENTRY_TABLE, id_list
from .table import Entry, OutboxTable

HOLD_SECONDS = 1.0  # for an entry that has to wait for something else
_UNIQUE = '"unique_key"'  # A payload can contain this too, which only makes a call wait without need.


class CancelWaits:
    """A waiting entry stays due for one round, in which the cancels are usually delivered. It is then postponed, so
    that it does not fill the batches.
    """

    def __init__(self, table: OutboxTable) -> None:
        self._table = table
        self._waiting: set[int] = set()  # in the current batch
        self._waited: set[int] = set()  # in the previous batch

    def begin_batch(self) -> None:
        self._waited, self._waiting = self._waiting, set()

    def sendable(self, batch: Sequence[Entry]) -> list[Entry]:
        """Return the entries that no cancel precedes. Cancels are read last, to see those committed with an entry."""
        calls = [entry for entry in batch if not entry.is_canceled]
        unique_or_debounced = [entry.id for entry in calls if entry.burst is not None or _UNIQUE in entry.request]
        if not unique_or_debounced:
            return list(batch)
        statement = _behind_cancels_statement(self._table.by_index("PRIMARY"), unique_or_debounced)
        cancel_postponed_by_id = dict(self._table.execute(statement, self._table.timestamp(), self._table.destination))
        self._waiting |= {entry_id for entry_id, is_postponed in cancel_postponed_by_id.items() if not is_postponed}
        held = cancel_postponed_by_id.keys() - (self._waiting - self._waited)
        self._table.postpone(dict.fromkeys(held, self._table.timestamp(seconds=HOLD_SECONDS)))
        return [entry for entry in batch if entry.id not in cancel_postponed_by_id]


def _behind_cancels_statement(entries_by_id: str, ids: Sequence[int]) -> str:
    """Select the entries that follow a pending cancel in their queue, and whether such a cancel is postponed.

    The parameters are the current time and the destination.
    """
    # `queue` is NULL for a cancel without an entry, and for an entry from before 1.6. It then matches every queue.
    queue = f"CASE WHEN fairness_hash >= {FIRST_WITH_QUEUE} THEN fairness_hash >> {KEY_BITS} END"
    # `request IS NULL` finds the cancels without an entry.
    cancels = (
        f"SELECT {queue} AS queue_hash, CASE WHEN c.next_attempt_at > %s THEN 1 ELSE 0 END AS is_postponed,"
        " MIN(c.created_at) AS requested_at"
        f" FROM {COMMAND_TABLE} c LEFT JOIN {entries_by_id} ON {ENTRY_TABLE}.id = c.entry_id"
        " WHERE c.state = 'PENDING' AND c.destination = %s AND c.action = 'CANCEL'"
        f" AND (request IS NULL OR burst IS NOT NULL OR request LIKE '%%{_UNIQUE}%%') GROUP BY 1, 2"
    )
    return (
        f"SELECT id, MAX(is_postponed) FROM {entries_by_id} JOIN ({cancels}) cancels"
        f" ON requested_at <= created_at AND COALESCE(queue_hash = {queue}, TRUE)"
        f" WHERE id IN ({id_list(ids)}) GROUP BY id"
    )
