"""Shares the relay's batches between queues and fairness keys, so that no backlog delays the others.

Half of a full batch goes to the *rotation*: to the queues in turn, and within each to its keys in turn. The relay walks
an index and jumps over the rest of each key that fills a *page* (one read), so the cost does not grow with the backlog.
Entries without a key count as one more key, and those of SDKs before 1.6 as one more queue. Below, a `key` is a whole
fairness hash, and a `Queue` is the range of its keys.
"""

from collections.abc import Collection, Sequence
from itertools import chain, zip_longest

from .table import BEFORE_ALL_KEYS, Entry, OutboxTable

QUEUES = 4  # the most queues that get a turn in one batch
PAGES = 4  # the reads for one batch, which its queues share
QUEUE_PAGES_MIN = 2  # If a key fills the first page, the second shows whether it is the last key.
PAGE_ENTRIES = 32
QUEUE_BITS, KEY_BITS = 24, 36
FIRST_WITH_QUEUE = 1 << 62  # Lower hashes are from before 1.6, and include no queue.

Queue = range


class KeyRotation:
    def __init__(self, table: OutboxTable) -> None:
        self._table = table
        self._after_queue = BEFORE_ALL_KEYS
        self._after_key: dict[Queue, int] = {}
        self._last_due: dict[Queue, dict[int, list[int]]] = {}  # the last batch's due entry IDs, by queue and key

    def share(self, batch: Sequence[Entry]) -> list[Entry]:
        """Return a batch in which the rotation's entries alternate with the first ones of `batch`."""
        rotation_size = (len(batch) + 1) // 2
        queues = self._next_queues(min(QUEUES, rotation_size))
        due_by_queue = {}
        for queue in queues:
            pages = max(QUEUE_PAGES_MIN, PAGES // len(queues))
            due_by_queue[queue] = self._next_keys(queue, rotation_size // len(queues), pages)
        self._last_due = due_by_queue

        ids_of_each_queue = [_alternating(*due_by_key.values()) for due_by_key in due_by_queue.values()]
        rotation_ids = _alternating(*ids_of_each_queue)[:rotation_size]
        entries = {entry.id: entry for entry in batch}
        chosen = _alternating(rotation_ids, list(entries))[: len(batch)]

        unread = [entry_id for entry_id in chosen if entry_id not in entries]
        entries |= {entry.id: entry for entry in self._table.still_pending(unread)}
        return [entries[entry_id] for entry_id in chosen if entry_id in entries]

    def put_back(self, entry_ids: Collection[int]) -> None:
        """Give the next turn to the keys and queues whose entries `share` chose, but the request had no room for."""
        # In reverse, so that the earliest missed queue is next.
        for queue, due_by_key in reversed(self._last_due.items()):
            missed_keys = [key for key, ids in due_by_key.items() if ids[0] in entry_ids]
            if not missed_keys:
                continue
            self._after_key[queue] = missed_keys[0] - 1
            if len(missed_keys) == len(due_by_key):
                self._after_queue = queue.start - 1
        self._last_due = {}

    def _next_queues(self, limit: int) -> list[Queue]:
        queues: list[Queue] = []
        while len(queues) < limit:
            page = self._table.pending_by_key(self._after_queue, 1)
            if page:
                ((_, key, _),) = page
                queues.append(_queue_of(key))
                self._after_queue = queues[-1].stop - 1
                continue
            # At the end of the index, wrap around only if no queue was found, so that none is listed twice.
            nothing_is_pending = self._after_queue == BEFORE_ALL_KEYS
            self._after_queue = BEFORE_ALL_KEYS
            if queues or nothing_is_pending:
                break
        return queues

    def _next_keys(self, queue: Queue, limit: int, pages: int) -> dict[int, list[int]]:
        """Advance past up to `limit` keys, and return the IDs of their oldest due entries."""
        due_by_key: dict[int, list[int]] = {}
        for _ in range(pages):
            page = self._table.pending_by_key(self._after_key.get(queue, queue.start - 1), PAGE_ENTRIES)
            in_queue = [(entry_id, key, is_due) for entry_id, key, is_due in page if key in queue]
            for entry_id, key, is_due in in_queue:
                if key not in due_by_key and len(due_by_key) == limit:  # This key is the first of the next turn.
                    return due_by_key
                if is_due:
                    due_by_key.setdefault(key, []).append(entry_id)
                self._after_key[queue] = key
            if len(in_queue) < PAGE_ENTRIES:
                self._after_key.pop(queue, None)
                break
        return due_by_key


def counts_from_acceptance(fairness_hash: int) -> bool:
    """Whether the entry's delay and deadline count from acceptance, as before 1.6, and not from the call."""
    return fairness_hash < FIRST_WITH_QUEUE


def _queue_of(fairness_hash: int) -> Queue:
    if fairness_hash < FIRST_WITH_QUEUE:
        return range(FIRST_WITH_QUEUE)
    queue_hash = fairness_hash >> KEY_BITS
    return range(queue_hash << KEY_BITS, (queue_hash + 1) << KEY_BITS)


def _alternating(*id_lists: Sequence[int]) -> list[int]:
    return [entry_id for entry_id in dict.fromkeys(chain(*zip_longest(*id_lists))) if entry_id is not None]
