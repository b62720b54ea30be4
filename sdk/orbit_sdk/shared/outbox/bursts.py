"""Decides which debounced entries a relay sends, so that the newest entry of each debounce group wins.

Orbit keeps the task that it accepted last, so an older entry must never be accepted after a newer one. But several
relays may be sending, and a request can arrive long after it was made. So a relay marks an entry as *tried*
(`attempts` > 0) before it sends it. Then, in each group:

- No relay can be sending an untried entry, so a newer entry supersedes it in the outbox.
- A tried entry may be in the request of a stalled relay. Newer entries wait until Orbit has the tried entry's
  idempotency key. From then on, the stalled request would only be a duplicate, and would replace nothing.
- An untried entry that is older than a sent one was committed late. The late entry is superseded if the sent entry's
  task has not started. A task that has started may have missed what the late transaction wrote, so the late entry is
  then sent, and begins a new group.

In each round, a relay passes its batch to `Bursts.choose`, and sends the chosen entries. It then calls `followers`, and
sends the newer entries that had to wait for those. The outbox's column `burst` identifies an entry's debounce group,
and the names in this module follow the column.
"""

import enum
from collections.abc import Callable, Sequence
from typing import Generic, NamedTuple

from .key_rotation import BEFORE_ALL_KEYS
from .table import BurstEntry, EntryT, Table, Timestamp

HOLD_SECONDS = 1.0  # for how long a relay postpones an entry that has to wait for something else
BURST_ENTRIES = 500  # the most entries of one group that are superseded at a time
LATE_WAIT_MS = 10_000  # the longest that a call still waits in Orbit after spending its whole wait in an outbox


class NewerTask(enum.Enum):
    """What a relay has learned about the task that was sent ahead of an entry that was committed late.

    UNREADABLE means that the request for the task has failed, although this relay can reach Orbit. UNREACHABLE means
    that this relay could not ask Orbit.
    """

    NOT_STARTED = enum.auto()
    MAY_HAVE_STARTED = enum.auto()  # also if it has ended, is gone, or is hidden from the relay
    UNREADABLE = enum.auto()  # Other relays would fail too, so the entry is postponed.
    UNREACHABLE = enum.auto()  # Another relay may succeed, so the entry stays due.


class Choice(NamedTuple, Generic[EntryT]):
    """The entries to send now, and the debounce groups in which a newer entry waits for one of them."""

    entries: list[EntryT]
    waiting: list[str]


class Bursts(Generic[EntryT]):
    """Applies these rules to the debounced entries of one database and destination.

    `read_task` asks Orbit about a newer task. It takes the ID of the entry that was committed late, and that of the
    task.
    """

    def __init__(self, table: Table[EntryT], read_task: Callable[[int, str], NewerTask]) -> None:
        self._table = table
        self._read_task = read_task

    def choose(self, batch: Sequence[EntryT]) -> Choice[EntryT]:
        """Replace the entries of each debounce group in the batch with the one that is next, if any."""
        next_entries = []
        waiting_groups = []
        for burst in dict.fromkeys(entry.burst for entry in batch if entry.burst is not None):
            entries = self._supersede_older(burst)
            tried, untried = _pending(entries, tried=True), _pending(entries, tried=False)
            if tried:
                next_entries.append(tried[0])
                has_other_entries = len(tried) + len(untried) > 1
                if has_other_entries:
                    waiting_groups.append(burst)
            elif (newest := self._sendable_entry(entries)) is not None:
                next_entries.append(newest)

        next_by_group = self._mark_as_tried(next_entries)
        chosen = []
        for entry in batch:
            if entry.burst is None:
                chosen.append(entry)
            elif entry.burst in next_by_group:  # It takes the position of the group's first entry in the batch.
                chosen.append(next_by_group.pop(entry.burst))
        return Choice(chosen, waiting_groups)

    def followers(self, choice: Choice[EntryT]) -> list[EntryT]:
        """Return the newer entries that waited for the entries of `choice`, and can follow now that those were sent.

        If a group's tried entry is still pending, its newer entries are postponed until the tried entry is due again.
        """
        next_entries = []
        for burst in choice.waiting:
            entries = self._supersede_older(burst)
            tried, untried = _pending(entries, tried=True), _pending(entries, tried=False)
            if tried:
                self._postpone(untried, until=tried[0].next_attempt_at)
            elif (newest := self._sendable_entry(entries)) is not None:
                next_entries.append(newest)
        return list(self._mark_as_tried(next_entries).values())

    def _supersede_older(self, burst: str) -> list[BurstEntry]:
        """Supersede all untried entries of a group but the newest, and return the entries that decide its next step."""
        # These are the group's oldest pending entries, its newest sent one, and a tried one that is being canceled.
        entries = self._table.burst_entries(burst, BURST_ENTRIES)
        untried = _pending(entries, tried=False)
        if len(untried) <= 1:
            return entries
        self._supersede(untried[:-1], by=untried[-1])
        reread = self._table.burst_entries(burst, BURST_ENTRIES)  # Another relay may have tried one of them first.
        reached_read_limit = len(untried) + len(_pending(entries, tried=True)) == BURST_ENTRIES
        # The second read may show entries that the first did not. If the first read was cut off at its limit, those
        # may be a backlog that is still to be superseded, so they count.
        if reached_read_limit:
            return reread
        # Otherwise they have only just arrived, and are left for the next batch. If they counted, a group with a steady
        # stream of calls would never have exactly one untried entry, and so would never be sent.
        new_ids = {entry.id for entry in _pending(reread, tried=False) if entry.id > untried[-1].id}
        return [entry for entry in reread if entry.id not in new_ids]

    def _sendable_entry(self, entries: Sequence[BurstEntry]) -> BurstEntry | None:
        """Return a group's only untried entry, if it can be sent now. Otherwise it may be postponed or superseded."""
        untried = _pending(entries, tried=False)
        if len(untried) != 1:  # If there are several, a later round supersedes the older ones first.
            return None
        # A REFUSED entry in this list is a tried one that is being canceled. It can still reach Orbit until a
        # placeholder has taken its key, so the newer entry must wait.
        if any(entry.state == "REFUSED" for entry in entries):
            self._postpone(untried, until=self._soon())
            return None
        sent = next((entry for entry in entries if entry.state == "SENT"), None)
        if sent is None or sent.id < untried[0].id:
            return untried[0]
        return self._decide_late_entry(untried[0], newer=sent)

    def _decide_late_entry(self, late: BurstEntry, *, newer: BurstEntry) -> BurstEntry | None:
        """Handle an entry that was committed after a newer one had been sent. Return it if it must be sent too."""
        newer_task = self._read_task(late.id, newer.task_id)
        if newer_task is NewerTask.MAY_HAVE_STARTED:
            return late
        if newer_task is NewerTask.NOT_STARTED:
            self._supersede([late], by=newer)
        elif newer_task is NewerTask.UNREADABLE:
            self._postpone([late], until=self._soon())
        return None

    def _mark_as_tried(self, entries: Sequence[BurstEntry]) -> dict[str | None, EntryT]:
        """Mark the entries as tried, and return those that are still pending, by debounce group."""
        self._table.update_untried({entry.id: {"attempts": 1} for entry in entries})
        # Return the entries with their counts from before the mark. If sending fails, the relay stores the count plus
        # one. With the mark included, a first failure would be stored as two attempts.
        attempts = {entry.id: entry.attempts for entry in entries}
        pending_entries = self._table.still_pending(list(attempts))
        return {entry.burst: entry._replace(attempts=attempts[entry.id]) for entry in pending_entries}

    def _supersede(self, entries: Sequence[BurstEntry], *, by: BurstEntry) -> None:
        changes: dict[str, object] = {**superseded_columns(by.key_digest), "updated_at": self._table.timestamp()}
        self._table.update_untried({entry.id: changes for entry in entries})

    def _postpone(self, entries: Sequence[BurstEntry], *, until: Timestamp) -> None:
        self._table.update_untried({entry.id: {"next_attempt_at": until} for entry in entries})

    def _soon(self) -> Timestamp:
        return self._table.timestamp(seconds=HOLD_SECONDS)


def remaining_wait_ms(wait_ms: int, *, outbox_ms: int, expires_in_ms: int | None) -> int:
    """Return how much of its wait a debounced call has left after `outbox_ms` in an outbox.

    Even a call whose wait has passed waits briefly, because a relay may have sent it just ahead of a newer call that
    should replace it. That brief wait takes at most half of the time until the call expires.
    """
    shortest_ms = min(wait_ms, LATE_WAIT_MS)
    if expires_in_ms is not None and expires_in_ms - outbox_ms < 2 * shortest_ms:
        shortest_ms = max(0, expires_in_ms - outbox_ms) // 2
    return max(wait_ms - outbox_ms, shortest_ms)


def superseded_columns(successor_digest: str) -> dict[str, str | int | None]:
    """Return the values that mark an unsent entry as replaced by a newer one, its successor.

    `successor_digest` is the digest of the successor's idempotency key. Its first 32 digits are the task's reference.
    """
    return {
        "state": "REFUSED",
        "error_code": "CANCELED",
        "error_message": "A newer call of the debounced task replaced this one before it left the outbox.",
        "superseded_by": successor_digest[:32],
        "burst": None,  # Later reads of the group need not scan it.
        # Searches for refused entries use an index on this column, and begin after this value. So they skip the entry.
        "fairness_hash": BEFORE_ALL_KEYS,
    }


def _pending(entries: Sequence[BurstEntry], *, tried: bool) -> list[BurstEntry]:
    return [entry for entry in entries if entry.state == "PENDING" and bool(entry.attempts) == tried]
