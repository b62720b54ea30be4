"""Makes a relay deliver earlier cancels before it sends a call that has a unique key or a debounce key.

A project may cancel a task, and then enqueue a call with the same key. If the call arrived first, Orbit would merge it
with the task that is about to be canceled, or add it to that task's debounce group.

The outbox has no column for the unique key, so the relay cannot compare keys. A call therefore waits for the earlier
cancels of all unique and debounced tasks in its queue.
"""

from collections.abc import Sequence

from .key_rotation import FIRST_WITH_QUEUE, KEY_BITS
from .statements import COMMAND_TABLE, ENTRY_TABLE, id_list
from .table import Entry, OutboxTable

HOLD_SECONDS = 1.0  # for how long a relay postpones an entry that has to wait for something else
_UNIQUE = '"unique_key"'  # A payload can contain this too, which only makes a call wait without need.


class CancelWaits:
    """The entries of a relay's batches that wait for cancels.

    A waiting entry stays due for one round, in which the cancels are usually delivered. After that, or at once if a
    cancel is itself postponed, it is postponed for a moment, so that it does not fill the batches.
    """

    def __init__(self, table: OutboxTable) -> None:
        self._table = table
        self._waiting: set[int] = set()  # the IDs of the entries that wait in the current batch
        self._waited: set[int] = set()  # the IDs of those that waited in the previous batch

    def begin_batch(self) -> None:
        self._waited, self._waiting = self._waiting, set()

    def sendable(self, batch: Sequence[Entry]) -> list[Entry]:
        """Return the entries that no cancel precedes.

        The cancels are read after the batch, so that they include those that were committed together with an entry.
        """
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
    """Return a query for those of the entries `ids` that were written at or after a pending cancel in their queue.

    Each row has an entry's ID, and whether one of those cancels is postponed. The parameters are the current time and
    the destination. `entries_by_id` is the table of entries with a hint for its primary key.
    """
    # `queue` is NULL for a cancel whose task has no entry, and for an entry from before 1.6. The COALESCE below makes
    # such an unknown queue match every queue.
    queue = f"CASE WHEN fairness_hash >= {FIRST_WITH_QUEUE} THEN fairness_hash >> {KEY_BITS} END"
    # Only the cancels of a debounced or unique entry, and those without an entry (`request IS NULL`), can matter.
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
