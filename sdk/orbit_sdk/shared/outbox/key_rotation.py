"""Shares the relay's batches between fairness keys, so that one key's backlog does not delay the others.

Half of a full batch goes to the keys in turn. The relay walks an index in key order and jumps over the rest of each
key that fills a page, so a batch reads at most `PAGES` pages however large the backlog is. Entries without a key count
as one more key.
"""

from collections.abc import Collection, Sequence
from itertools import chain, zip_longest
from typing import Generic

from .table import EntryT, Table

PAGES = 4
PAGE_ENTRIES = 32
_BEFORE_ALL_KEYS = -1


class KeyRotation(Generic[EntryT]):
    """One relay's position among the fairness keys."""

    def __init__(self, table: Table[EntryT]) -> None:
        self._table = table
        self._after = _BEFORE_ALL_KEYS
        self._turns: dict[int, int] = {}  # the keys of the last batch in order, by the ID of their first entry

    def share(self, batch: Sequence[EntryT]) -> list[EntryT]:
        """Return a batch of the same size in which the next keys' entries alternate with the first ones of `batch`."""
        places = (len(batch) + 1) // 2
        due_by_key = self._next_keys(places)
        self._turns = {ids[0]: key for key, ids in due_by_key.items()}
        in_turn = _alternating(*due_by_key.values())[:places]
        entries = {entry.id: entry for entry in batch}
        chosen = _alternating(in_turn, list(entries))[: len(batch)]
        unread = [entry_id for entry_id in chosen if entry_id not in entries]
        entries |= {entry.id: entry for entry in self._table.still_pending(unread)}
        return [entries[entry_id] for entry_id in chosen if entry_id in entries]

    def put_back(self, entry_ids: Collection[int]) -> None:
        """Keep the turns of the keys whose entries did not fit into the request or transaction."""
        missed = [key for entry_id, key in self._turns.items() if entry_id in entry_ids]
        if missed:
            self._after = missed[0] - 1
        self._turns = {}

    def _next_keys(self, limit: int) -> dict[int, list[int]]:
        """Advance past up to `limit` keys that have due entries, and return the IDs of their oldest ones."""
        due_by_key: dict[int, list[int]] = {}
        for _ in range(PAGES):
            page = self._table.pending_by_key(self._after, PAGE_ENTRIES)
            for entry_id, key, is_due in page:
                if key not in due_by_key and len(due_by_key) == limit:
                    return due_by_key
                if is_due:
                    due_by_key.setdefault(key, []).append(entry_id)
                self._after = key
            if len(page) < PAGE_ENTRIES:
                self._after = _BEFORE_ALL_KEYS
                break
        return due_by_key


def _alternating(*id_lists: Sequence[int]) -> list[int]:
    """The first ID of each list, then the second of each, and so on, without repetitions."""
    return [entry_id for entry_id in dict.fromkeys(chain(*zip_longest(*id_lists))) if entry_id is not None]
