"""Shares the relay's batches between queues and fairness keys, so that no backlog delays the others.

The relay first reads a batch without regard to keys. If that batch is full, others may be waiting behind it, so half of
it is given to the *rotation*: to the queues in turn, and within each queue to its keys in turn.

An entry's `fairness_hash` has the queue in its high bits and the key in its low bits. The relay walks an index in that
order and jumps over the rest of each key that fills a page, so a batch reads only a few pages however large the backlog
is. Entries without a key count as one more key, and the entries of SDKs that hash only the key count as one more queue.

Below, a `key` is a whole fairness hash, and a *page* is one read of that index.
"""

from collections.abc import Collection, Sequence
from itertools import chain, zip_longest

from .table import BEFORE_ALL_KEYS, Entry, OutboxTable

QUEUES = 4  # the most queues that get a turn in one batch
PAGES = 4  # the reads for one batch, which its queues share
QUEUE_PAGES_MIN = 2  # If a key fills the first page, the second shows whether it is the last key.
PAGE_ENTRIES = 32
QUEUE_BITS, KEY_BITS = 24, 36
FIRST_WITH_QUEUE = 1 << 62  # Hashes that include a queue begin here. Those of older SDKs are lower.

Queue = range  # A queue is represented by the range of the fairness hashes that its entries can have.


class KeyRotation:
    """One relay's position among the queues, and among the fairness keys of each."""

    def __init__(self, table: OutboxTable) -> None:
        self._table = table
        self._after_queue = BEFORE_ALL_KEYS  # the hash after which the search for the next queue begins
        self._after_key: dict[Queue, int] = {}  # likewise for each queue's next key
        self._last_due: dict[Queue, dict[int, list[int]]] = {}  # the last batch's due entry IDs, by queue and key

    def share(self, batch: Sequence[Entry]) -> list[Entry]:
        """Give half of a full batch to the rotation, and return the new batch.

        The rotation's entries alternate with the first entries of `batch`. The new batch has the same size, unless one
        of the added entries is no longer pending.
        """
        rotation_size = (len(batch) + 1) // 2  # how many entries the rotation contributes: half of the batch
        queues = self._next_queues(min(QUEUES, rotation_size))
        due_by_queue = {}
        for queue in queues:
            pages = max(QUEUE_PAGES_MIN, PAGES // len(queues))
            due_by_queue[queue] = self._next_keys(queue, rotation_size // len(queues), pages)
        self._last_due = due_by_queue

        # Within a queue, the keys take turns. Then the queues do, and finally the rotation and the given batch.
        ids_of_each_queue = [_alternating(*due_by_key.values()) for due_by_key in due_by_queue.values()]
        rotation_ids = _alternating(*ids_of_each_queue)[:rotation_size]
        entries = {entry.id: entry for entry in batch}
        chosen = _alternating(rotation_ids, list(entries))[: len(batch)]

        unread = [entry_id for entry_id in chosen if entry_id not in entries]
        entries |= {entry.id: entry for entry in self._table.still_pending(unread)}
        return [entries[entry_id] for entry_id in chosen if entry_id in entries]

    def put_back(self, entry_ids: Collection[int]) -> None:
        """Give back their turn to the keys and queues that `share` has passed, but that had nothing sent.

        A relay calls this with the entries that did not fit into its request or transaction. A key has missed its turn
        if its first entry is among them. A queue has missed its turn if all its keys have.
        """
        # In reverse, so that the earliest missed queue is next.
        for queue, due_by_key in reversed(self._last_due.items()):
            missed_keys = [key for key, ids in due_by_key.items() if ids[0] in entry_ids]
            if not missed_keys:
                continue
            self._after_key[queue] = missed_keys[0] - 1  # The next search then finds that key first.
            if len(missed_keys) == len(due_by_key):
                self._after_queue = queue.start - 1
        self._last_due = {}

    def _next_queues(self, limit: int) -> list[Queue]:
        """Advance past up to `limit` queues that have pending entries. After the last queue, begin again."""
        queues: list[Queue] = []
        while len(queues) < limit:
            # A page lists the pending entries after a hash, as (ID, fairness hash, whether it is due).
            page = self._table.pending_by_key(self._after_queue, 1)
            if page:
                ((_, key, _),) = page
                queues.append(_queue_of(key))
                self._after_queue = queues[-1].stop - 1  # the highest hash of that queue
                continue
            # This is the end of the index. Search on from its start only if no queue has been found yet, so that no
            # queue is listed twice.
            nothing_is_pending = self._after_queue == BEFORE_ALL_KEYS
            self._after_queue = BEFORE_ALL_KEYS
            if queues or nothing_is_pending:
                break
        return queues

    def _next_keys(self, queue: Queue, limit: int, pages: int) -> dict[int, list[int]]:
        """Advance past up to `limit` keys that have due entries, and return the IDs of their oldest ones, by key.

        This reads at most `pages` pages. Each begins after the last key of the previous page, and so skips that key's
        remaining entries.
        """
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
            if len(in_queue) < PAGE_ENTRIES:  # The queue has no more keys, so its next turn begins at the first one.
                self._after_key.pop(queue, None)
                break
        return due_by_key


def counts_from_acceptance(fairness_hash: int) -> bool:
    """Return whether an entry's delay and deadline count from its acceptance, instead of from the call.

    That is so for the entries of releases before 1.6, which are recognized by a hash that includes no queue.
    """
    return fairness_hash < FIRST_WITH_QUEUE


def _queue_of(fairness_hash: int) -> Queue:
    """Return the range of hashes that belong to the same queue as this one."""
    if fairness_hash < FIRST_WITH_QUEUE:
        return range(FIRST_WITH_QUEUE)
    queue_hash = fairness_hash >> KEY_BITS
    return range(queue_hash << KEY_BITS, (queue_hash + 1) << KEY_BITS)


def _alternating(*id_lists: Sequence[int]) -> list[int]:
    """Return the first ID of each list, then the second of each, and so on, without repetitions."""
    return [entry_id for entry_id in dict.fromkeys(chain(*zip_longest(*id_lists))) if entry_id is not None]
