"""Keeps unique and debounced calls behind the cancels that were requested before them.

Otherwise such a call would join the task that is about to be canceled, or continue its burst. The outbox has no column
for the unique key, so a call waits for the cancels of all unique and debounced tasks in its queue.
"""

from collections.abc import Sequence

from .bursts import HOLD_SECONDS
from .key_rotation import FIRST_WITH_QUEUE, KEY_BITS
from .table import EntryT, Table

_ENTRIES = "orbit_outbox_outboxentry"
_UNIQUE = '"unique_key"'  # A payload can contain this too, which only makes a call wait without need.


def not_behind_cancels(table: Table[EntryT], batch: Sequence[EntryT]) -> list[EntryT]:
    """The entries that can be sent now. The others stay due, unless they wait for a postponed cancel.

    The cancels are read after the batch, so that they include those that were committed together with an entry.
    """
    keyed = [entry.id for entry in batch if entry.burst is not None or _UNIQUE in entry.request]
    waiting = dict(table.behind_cancels(keyed)) if keyed else {}
    if postponed := [entry_id for entry_id, is_postponed in waiting.items() if is_postponed]:
        later = table.timestamp(seconds=HOLD_SECONDS)
        table.update_pending({entry_id: {"next_attempt_at": later} for entry_id in postponed})
    return [entry for entry in batch if entry.id not in waiting]


def behind_cancels_statement(entries_by_id: str, ids: Sequence[int]) -> str:
    """The query of `Table.behind_cancels`. Its parameters are the current time and the destination.

    `entries_by_id` is the table with a hint for its primary key. An unknown queue matches every queue.
    """
    queue = f"CASE WHEN fairness_hash >= {FIRST_WITH_QUEUE} THEN fairness_hash >> {KEY_BITS} END"
    cancels = (
        f"SELECT {queue} AS queue_hash, CASE WHEN c.next_attempt_at > %s THEN 1 ELSE 0 END AS is_postponed,"
        " MIN(c.created_at) AS requested_at"
        f" FROM orbit_outbox_outboxcommand c LEFT JOIN {entries_by_id} ON {_ENTRIES}.id = c.entry_id"
        " WHERE c.state = 'PENDING' AND c.destination = %s AND c.action = 'CANCEL'"
        f" AND (request IS NULL OR burst IS NOT NULL OR request LIKE '%%{_UNIQUE}%%') GROUP BY 1, 2"
    )
    return (
        f"SELECT id, MAX(is_postponed) FROM {entries_by_id} JOIN ({cancels}) cancels"
        f" ON requested_at <= created_at AND COALESCE(queue_hash - {queue}, 0) = 0"
        f" WHERE id IN ({', '.join(f'{entry_id:d}' for entry_id in ids)}) GROUP BY id"
    )
