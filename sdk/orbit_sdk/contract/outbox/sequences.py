"""Keeps the order in which Orbit must accept entries: within a sequence, and after an earlier cancel.

A sequence is ordered by its entries' IDs. A batch has the sequence's oldest pending entries, without a gap. If Orbit
refuses one of them temporarily, it also refuses the later ones in that batch. Batches can therefore be repeated,
overlap or arrive late without changing the order, and relays need no lock.

If a call with a unique key or a debounce key overtook a cancel, Orbit could merge it with the task that is about to be
canceled. The outbox has no column for the unique key, so a call waits for the earlier cancels of all unique and
debounced tasks in its queue.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from itertools import takewhile
from typing import NamedTuple

from .key_rotation import FIRST_WITH_QUEUE, KEY_BITS
from .statements import COMMAND_TABLE, ENTRY_TABLE, PLACE_TABLE, Changes, delete, id_list, member_of
from .table import Entry, OutboxTable, Timestamp

_INDEX = "orbit_outbox_by_sequence"

POSTPONE_SECONDS = 1.0
_UNIQUE = '"unique_key"'  # A payload can contain this too, which only makes a call wait without need.


class _Place(NamedTuple):
    """The state of an unsent entry that has a place."""

    id: int
    state: str
    queue_hash: int
    next_attempt_at: Timestamp
    is_due: bool
    # If an `on_commit` callback only enqueues, an atomic task runs it before the commit, so that no crash can lose the
    # entry. That entry must still wait for the callbacks before it. Until they have run, its `created_at` is in the
    # future.
    awaits_callback: bool

    def can_go_with(self, first: _Place) -> bool:
        """Whether this entry can be in one batch with its sequence's first.

        Both need the same queue. If the first one's queue was deleted, Orbit would refuse it for good and accept this
        one. But the relay then creates that queue again and resends the first, which would arrive second.
        """
        return self.is_due and self.queue_hash == first.queue_hash


class Sequences:
    """For each batch, the relay calls `choose`, and then `stop_at` for each entry that it must send again."""

    def __init__(self, table: OutboxTable) -> None:
        self._table = table
        self._cancel_waits = CancelWaits(table)
        self._digests: dict[int, str] = {}  # by entry ID
        self._stopped_at: dict[str, int] = {}  # the ID of the first entry that stays pending, by digest

    def begin_batch(self) -> None:
        self._digests, self._stopped_at = {}, {}

    def choose(self, batch: Sequence[Entry]) -> list[Entry]:
        """Return the entries to send, leaving out those that wait for cancels.

        If the batch has N entries of a sequence, that sequence's N oldest are sent instead.
        """
        self.begin_batch()
        self._digests = self._digests_of(batch)
        self._cancel_waits.begin_batch()
        if not self._digests:
            return self._cancel_waits.sendable(batch)

        ids = list(self._in_order(batch))
        entries = {entry.id: entry for entry in batch}
        unread = [entry_id for entry_id in ids if entry_id not in entries]
        entries |= {entry.id: entry for entry in self._table.still_pending(unread)}
        fitting = self._table.first_that_fit([entries[entry_id] for entry_id in ids if entry_id in entries])
        sendable = self._cancel_waits.sendable(fitting)
        # An entry that has dropped out would leave a gap in its sequence.
        for entry_id in set(ids) - {entry.id for entry in sendable}:
            self.stop_at(entry_id)
        return [entry for entry in sendable if not self.must_wait(entry.id)]

    def not_behind_cancels(self, entries: Sequence[Entry]) -> list[Entry]:
        """Like `choose`, for further entries of the same batch, which have no sequence."""
        return self._cancel_waits.sendable(entries)

    def stop_at(self, entry_id: int) -> None:
        """Note that the entry stays pending, so that the later ones of its sequence must wait."""
        digest = self._digests.get(entry_id)
        if digest is not None:
            self._stopped_at[digest] = min(entry_id, self._stopped_at.get(digest, entry_id))

    def must_wait(self, entry_id: int) -> bool:
        digest = self._digests.get(entry_id, "")
        return digest in self._stopped_at and entry_id > self._stopped_at[digest]

    def remove_sent(self, changes: Mapping[int, Changes]) -> None:
        """Delete the places of sent entries. `changes` has the new column values of each entry, by ID.

        A refused entry keeps its place, so that it can be resent in order.
        """
        sent = [entry_id for entry_id, change in changes.items() if change.get("state") == "SENT"]
        self._remove([entry_id for entry_id in sent if entry_id in self._digests])

    def _digests_of(self, batch: Sequence[Entry]) -> dict[int, str]:
        """Return the digests by entry ID. An entry without a place was sent by another relay, and is safe to repeat."""
        ids = [entry.id for entry in batch if sequence_key_in(entry.request) is not None]
        if not ids:
            return {}
        return dict(self._table.execute(f"SELECT id, digest FROM {PLACE_TABLE} WHERE id IN ({id_list(ids)})"))

    def _in_order(self, batch: Sequence[Entry]) -> Iterator[int]:
        """Yield the IDs to send. The batch's first entry of a sequence gives way to that sequence's oldest, and so on.

        If a sequence's oldest entry is not due, the batch's entries of it are postponed, or they would fill later
        batches.
        """
        entries_per_sequence = Counter(self._digests.values())
        oldest = self._oldest(entries_per_sequence)
        replacements = {digest: _sendable_together(places) for digest, places in oldest.items()}
        postponed: dict[int, Timestamp] = {}
        for entry in batch:
            digest = self._digests.get(entry.id)
            if digest is None:
                yield entry.id
                continue
            place = next(replacements[digest], None)
            if place is not None:
                self._digests[place.id] = digest
                yield place.id
            elif oldest[digest] and not (first := oldest[digest][0]).is_due:
                # It is not known how long a callback takes, so look again soon.
                soon = self._table.timestamp(seconds=POSTPONE_SECONDS)
                postponed[entry.id] = soon if first.awaits_callback else first.next_attempt_at
        self._table.postpone(postponed)

    def _oldest(self, counts: Mapping[str, int]) -> dict[str, list[_Place]]:
        """Read at least `counts` of each sequence's oldest pending entries, if it has that many."""
        oldest: dict[str, list[_Place]] = {}
        limits = counts
        while limits:
            ids_by_digest = self._first_ids(limits)
            places = self._read_unsent([entry_id for ids in ids_by_digest.values() for entry_id in ids])
            for digest in limits:
                unsent = [places[entry_id] for entry_id in ids_by_digest[digest] if entry_id in places]
                oldest[digest] = [place for place in unsent if place.state == "PENDING"]
            # Refused or sent entries may have left too few, so read more. Begin at the start, because lower IDs may
            # have committed meanwhile.
            limits = {
                digest: limit * 4
                for digest, limit in limits.items()
                if len(ids_by_digest[digest]) == limit and len(oldest[digest]) < counts[digest]
            }
        return oldest

    def _first_ids(self, limits: Mapping[str, int]) -> defaultdict[str, list[int]]:
        source = f"SELECT id, digest FROM {self._table.by_index(_INDEX, PLACE_TABLE)} WHERE digest = %s"
        statement = " UNION ALL ".join(
            f"SELECT * FROM ({source} ORDER BY id LIMIT {limit:d}) part{number}"
            for number, limit in enumerate(limits.values())
        )
        ids_by_digest = defaultdict(list)
        for entry_id, digest in sorted(self._table.execute(statement, *limits)):
            ids_by_digest[digest].append(entry_id)
        return ids_by_digest

    def _read_unsent(self, ids: Sequence[int]) -> dict[int, _Place]:
        """Read the unsent entries among these, and delete the places of the others."""
        if not ids:
            return {}
        statement = (
            f"SELECT id, state, fairness_hash >> {KEY_BITS}, next_attempt_at, next_attempt_at <= %s, created_at > %s"
            f" FROM {self._table.by_index('PRIMARY')} WHERE id IN ({id_list(ids)})"
        )
        now = self._table.timestamp()
        places = map(_Place._make, self._table.execute(statement, now, now))
        unsent = {place.id: place for place in places if place.state != "SENT"}
        self._remove([entry_id for entry_id in ids if entry_id not in unsent])
        return unsent

    def _remove(self, ids: Sequence[int]) -> None:
        if ids:
            delete(self._table.connection, ids, PLACE_TABLE)


def sequence_key_in(request: str) -> str | None:
    key = member_of(request, "sequence_key")
    return key if isinstance(key, str) else None


def _sendable_together(places: Sequence[_Place]) -> Iterator[_Place]:
    return takewhile(lambda place: place.can_go_with(places[0]), places)


class CancelWaits:
    """Keeps entries out of a batch while an earlier cancel is pending.

    Such an entry is left out of one batch but stays due, because the cancel is usually delivered before the next. After
    that, or if the cancel is postponed, the entry is postponed too, so that it does not fill the batches.
    """

    def __init__(self, table: OutboxTable) -> None:
        self._table = table
        self._waiting: set[int] = set()  # the entries that were left out of the current batch
        self._waited: set[int] = set()  # the same for the previous batch

    def begin_batch(self) -> None:
        self._waited, self._waiting = self._waiting, set()

    def sendable(self, batch: Sequence[Entry]) -> list[Entry]:
        """Return the entries that need not wait for a cancel.

        The cancels are read after the batch, so that one that was committed together with an entry is seen.
        """
        calls = [entry for entry in batch if not entry.is_canceled]
        unique_or_debounced = [
            entry.id for entry in calls if entry.debounce_group is not None or _UNIQUE in entry.request
        ]
        if not unique_or_debounced:
            return list(batch)
        statement = _behind_cancels_statement(self._table.by_index("PRIMARY"), unique_or_debounced)
        cancel_postponed_by_id = dict(self._table.execute(statement, self._table.timestamp(), self._table.destination))
        self._waiting |= {entry_id for entry_id, is_postponed in cancel_postponed_by_id.items() if not is_postponed}
        # Postpone all but the entries that have begun to wait in this batch.
        waiting_ids = cancel_postponed_by_id.keys() - (self._waiting - self._waited)
        self._table.postpone(dict.fromkeys(waiting_ids, self._table.timestamp(seconds=POSTPONE_SECONDS)))
        return [entry for entry in batch if entry.id not in cancel_postponed_by_id]


def _behind_cancels_statement(entries_by_id: str, ids: Sequence[int]) -> str:
    """Select the entries that follow a pending cancel in their queue, and whether such a cancel is postponed.

    The parameters are the current time and the destination.
    """
    # `queue` is NULL for a cancel without an entry, and for an entry from before 1.6. It then matches every queue.
    queue = f"CASE WHEN fairness_hash >= {FIRST_WITH_QUEUE} THEN fairness_hash >> {KEY_BITS} END"
    # A cancel matters if its entry is debounced or unique, or if it has none (`request IS NULL`).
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
