"""Decides which debounced entries the relay sends, so that the newest entry of each burst wins.

Orbit keeps the task that it accepted last, so an older entry must never be accepted after a newer one. A relay marks an
entry as *tried* (`attempts` > 0) before it sends it. Then, in each burst:

- No relay can be sending an untried entry, so a newer entry supersedes it in the outbox.
- A tried entry may be in the request of a stalled relay. Newer entries wait until Orbit has its idempotency key, after
  which a late request replaces nothing.
- An untried entry that is older than a sent one was committed late. It is superseded if that task has not started, and
  otherwise begins a new burst, because the task could not see what the late transaction wrote.
"""

import enum
from collections.abc import Callable, Sequence
from typing import Generic, NamedTuple

from .key_rotation import BEFORE_ALL_KEYS
from .table import BurstEntry, EntryT, Table, Timestamp

HOLD_SECONDS = 1.0
BURST_ENTRIES = 500  # the most entries of one burst that are superseded at a time
LATE_WAIT_MS = 10_000


class NewerTask(enum.Enum):
    """What a relay has learned about the task that was sent ahead of an entry that was committed late."""

    NOT_STARTED = enum.auto()
    MAY_HAVE_STARTED = enum.auto()  # also if it has ended, is gone, or is hidden from the relay
    UNREADABLE = enum.auto()  # Other relays would fail too, so the entry is postponed.
    UNREACHABLE = enum.auto()  # Another relay may succeed, so the entry stays due.


class Choice(NamedTuple, Generic[EntryT]):
    """The entries to send now, and the bursts in which a newer entry waits for one of them."""

    entries: list[EntryT]
    waiting: list[str]


class Bursts(Generic[EntryT]):
    """The debounced entries of one database and destination.

    `read_task` takes the IDs of a late entry and the newer task.
    """

    def __init__(self, table: Table[EntryT], read_task: Callable[[int, str], NewerTask]) -> None:
        self._table = table
        self._read_task = read_task

    def choose(self, batch: Sequence[EntryT]) -> Choice[EntryT]:
        """Replace the entries of each burst in the batch with the one that is next, if any."""
        next_entries = []
        waiting = []
        for burst in dict.fromkeys(entry.burst for entry in batch if entry.burst is not None):
            entries = self._collapse(burst)
            tried, untried = _pending(entries, tried=True), _pending(entries, tried=False)
            if tried:
                next_entries.append(tried[0])
                if len(tried) + len(untried) > 1:
                    waiting.append(burst)
            elif (newest := self._newest(entries)) is not None:
                next_entries.append(newest)
        marked = self._mark(next_entries)
        chosen = (entry if entry.burst is None else marked.pop(entry.burst, None) for entry in batch)
        return Choice([entry for entry in chosen if entry is not None], waiting)

    def followers(self, choice: Choice[EntryT]) -> list[EntryT]:
        """After a choice was sent, the entries that waited for it. They are held while a tried entry is pending."""
        next_entries = []
        for burst in choice.waiting:
            entries = self._collapse(burst)
            tried, untried = _pending(entries, tried=True), _pending(entries, tried=False)
            if tried:
                self._hold(untried, until=tried[0].next_attempt_at)
            elif (newest := self._newest(entries)) is not None:
                next_entries.append(newest)
        return list(self._mark(next_entries).values())

    def _collapse(self, burst: str) -> list[BurstEntry]:
        """Supersede the older untried entries, and return what then decides the burst's next step."""
        entries = self._table.burst_entries(burst, BURST_ENTRIES)
        untried = _pending(entries, tried=False)
        if len(untried) <= 1:
            return entries
        self._supersede(untried[:-1], by=untried[-1])
        current = self._table.burst_entries(burst, BURST_ENTRIES)  # Another relay may have tried one of them first.
        if len(untried) + len(_pending(entries, tried=True)) == BURST_ENTRIES:
            return current
        # Entries that arrived meanwhile are left for the next batch, or a steady stream would never be sent.
        arrived = {entry.id for entry in _pending(current, tried=False) if entry.id > untried[-1].id}
        return [entry for entry in current if entry.id not in arrived]

    def _newest(self, entries: Sequence[BurstEntry]) -> BurstEntry | None:
        """The only pending entry of a burst, if it can be sent now."""
        untried = _pending(entries, tried=False)
        if len(untried) != 1:
            return None
        if any(entry.state == "REFUSED" for entry in entries):  # A cancel has yet to take its entry's key.
            self._hold(untried, until=self._soon())
            return None
        sent = next((entry for entry in entries if entry.state == "SENT"), None)
        if sent is None or sent.id < untried[0].id:
            return untried[0]
        newer_task = self._read_task(untried[0].id, sent.task_id)
        if newer_task is NewerTask.MAY_HAVE_STARTED:
            return untried[0]
        if newer_task is NewerTask.NOT_STARTED:
            self._supersede(untried, by=sent)
        elif newer_task is NewerTask.UNREADABLE:
            self._hold(untried, until=self._soon())
        return None

    def _mark(self, entries: Sequence[BurstEntry]) -> dict[str | None, EntryT]:
        """Mark the entries as tried, and return those that are still pending, by burst."""
        self._table.update_untried({entry.id: {"attempts": 1} for entry in entries})
        # The mark stands for the attempt that follows, so a failure of that attempt must not count twice.
        attempts = {entry.id: entry.attempts for entry in entries}
        marked = self._table.still_pending(list(attempts))
        return {entry.burst: entry._replace(attempts=attempts[entry.id]) for entry in marked}

    def _supersede(self, entries: Sequence[BurstEntry], *, by: BurstEntry) -> None:
        changes: dict[str, object] = {**superseded_columns(by.key_digest), "updated_at": self._table.timestamp()}
        self._table.update_untried({entry.id: changes for entry in entries})

    def _hold(self, entries: Sequence[BurstEntry], *, until: Timestamp) -> None:
        self._table.update_untried({entry.id: {"next_attempt_at": until} for entry in entries})

    def _soon(self) -> Timestamp:
        return self._table.timestamp(seconds=HOLD_SECONDS)


def remaining_wait_ms(wait_ms: int, *, outbox_ms: int, expires_in_ms: int | None) -> int:
    """How much of its wait a debounced call has left after `outbox_ms` in an outbox.

    A late call still waits briefly, though not until it expires: a relay may have sent it just ahead of a newer one.
    """
    shortest_ms = min(wait_ms, LATE_WAIT_MS)
    if expires_in_ms is not None and expires_in_ms - outbox_ms < 2 * shortest_ms:
        shortest_ms = max(0, expires_in_ms - outbox_ms) // 2
    return max(wait_ms - outbox_ms, shortest_ms)


def superseded_columns(successor_digest: str) -> dict[str, str | int | None]:
    """The values that mark an unsent entry as replaced by the entry with this key digest."""
    return {
        "state": "REFUSED",
        "error_code": "CANCELED",
        "error_message": "A newer call of the debounced task replaced this one before it left the outbox.",
        "superseded_by": successor_digest[:32],
        "burst": None,  # Later reads of the burst need not scan it.
        "fairness_hash": BEFORE_ALL_KEYS,  # Searches among refused entries can skip this range of its index.
    }


def _pending(entries: Sequence[BurstEntry], *, tried: bool) -> list[BurstEntry]:
    return [entry for entry in entries if entry.state == "PENDING" and bool(entry.attempts) == tried]
