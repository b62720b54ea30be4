"""Shares the relay's batches between queues and fairness keys, so that no backlog delays the others.

Half of a full batch goes to the queues in turn, and each queue's part to its keys in turn. An entry's `fairness_hash`
has the queue in its high bits and the key in its low bits. The relay walks an index in that order and jumps over the
rest of each key that fills a page, so a batch reads only a few pages however large the backlog is. Entries without a
key count as one more key, and the entries of SDKs that hash only the key count as one more queue.
"""

from collections.abc import Collection, Sequence
from itertools import chain, zip_longest
from typing import Generic

from .table import EntryT, Table

QUEUES = 4  # in one batch
PAGES = 4  # shared by the queues of a batch
QUEUE_PAGES_MIN = 2  # If a key fills the first page, the second shows whether it is the last key.
PAGE_ENTRIES = 32
QUEUE_BITS, KEY_BITS = 24, 36
FIRST_WITH_QUEUE = 1 << 62  # above every hash of a key alone
BEFORE_ALL_KEYS = -1

Queue = range  # its hashes


class KeyRotation(Generic[EntryT]):
    """One relay's position among the queues, and among the fairness keys of each."""

    def __init__(self, table: Table[EntryT]) -> None:
        self._table = table
        self._after_queue = BEFORE_ALL_KEYS
        self._after_key: dict[Queue, int] = {}
        self._turns: dict[Queue, dict[int, list[int]]] = {}  # the due entries of the last batch's keys, in order

    def share(self, batch: Sequence[EntryT]) -> list[EntryT]:
        """Return a batch of the same size in which the next keys' entries alternate with the first ones of `batch`."""
        places = (len(batch) + 1) // 2
        queues = self._next_queues(min(QUEUES, places))
        self._turns = {
            queue: self._next_keys(queue, places // len(queues), max(QUEUE_PAGES_MIN, PAGES // len(queues)))
            for queue in queues
        }
        by_queue = [_alternating(*due_by_key.values()) for due_by_key in self._turns.values()]
        in_turn = _alternating(*by_queue)[:places]
        entries = {entry.id: entry for entry in batch}
        chosen = _alternating(in_turn, list(entries))[: len(batch)]
        unread = [entry_id for entry_id in chosen if entry_id not in entries]
        entries |= {entry.id: entry for entry in self._table.still_pending(unread)}
        return [entries[entry_id] for entry_id in chosen if entry_id in entries]

    def put_back(self, entry_ids: Collection[int]) -> None:
        """Keep the turns of the queues and keys whose entries did not fit into the request or transaction."""
        for queue, due_by_key in reversed(self._turns.items()):
            if missed := [key for key, ids in due_by_key.items() if ids[0] in entry_ids]:
                self._after_key[queue] = missed[0] - 1
                if len(missed) == len(due_by_key):
                    self._after_queue = queue.start - 1
        self._turns = {}

    def _next_queues(self, limit: int) -> list[Queue]:
        """Advance past up to `limit` queues that have pending entries. After the last queue, begin again."""
        queues: list[Queue] = []
        while len(queues) < limit:
            if page := self._table.pending_by_key(self._after_queue, 1):
                ((_, key, _),) = page
                queues.append(_queue_of(key))
                self._after_queue = queues[-1].stop - 1
                continue
            is_empty, self._after_queue = self._after_queue == BEFORE_ALL_KEYS, BEFORE_ALL_KEYS
            if queues or is_empty:
                break
        return queues

    def _next_keys(self, queue: Queue, limit: int, pages: int) -> dict[int, list[int]]:
        """Advance past up to `limit` keys that have due entries, and return the IDs of their oldest ones."""
        due_by_key: dict[int, list[int]] = {}
        for _ in range(pages):
            page = self._table.pending_by_key(self._after_key.get(queue, queue.start - 1), PAGE_ENTRIES)
            own = [(entry_id, key, is_due) for entry_id, key, is_due in page if key in queue]
            for entry_id, key, is_due in own:
                if key not in due_by_key and len(due_by_key) == limit:
                    return due_by_key
                if is_due:
                    due_by_key.setdefault(key, []).append(entry_id)
                self._after_key[queue] = key
            if len(own) < PAGE_ENTRIES:
                self._after_key.pop(queue, None)
                break
        return due_by_key


def counts_from_acceptance(fairness_hash: int) -> bool:
    """Whether a release before 1.6 wrote the entry. Those hashed no queue, and began periods at acceptance."""
    return fairness_hash < FIRST_WITH_QUEUE


def _queue_of(fairness_hash: int) -> Queue:
    if fairness_hash < FIRST_WITH_QUEUE:
        return range(FIRST_WITH_QUEUE)
    queue_hash = fairness_hash >> KEY_BITS
    return range(queue_hash << KEY_BITS, (queue_hash + 1) << KEY_BITS)


def _alternating(*id_lists: Sequence[int]) -> list[int]:
    """The first ID of each list, then the second of each, and so on, without repetitions."""
    return [entry_id for entry_id in dict.fromkeys(chain(*zip_longest(*id_lists))) if entry_id is not None]
