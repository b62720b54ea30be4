"""Decides when a relay deletes sent entries: when Orbit has deleted an entry's succeeded task, or after `KEPT`.

The server's setting ORBIT_RETAIN_SUCCEEDED can give succeeded tasks a *period* of their own, after which Orbit deletes
them. Their entries can then go too. But an outbox does not know how its tasks ended.

So the relay sends Orbit the idempotency keys of the entries that are older than the period. Orbit answers with the keys
that it *releases*, and the relay deletes those entries. The request also tells Orbit that the entries will not be sent
again (docs/internals/decisions/retention.md). All other entries are deleted by their age alone.
"""

import time
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import NamedTuple, Protocol

from .table import Timestamp

KEPT = timedelta(days=30)
SHORTEST_PERIOD = timedelta(days=1)  # No server has a shorter period, so younger entries need no request.
# How much longer than the period a relay waits before it asks. A task's period starts when the task ends, which is
# later than the sending of its entry.
LAG = timedelta(hours=1)
REVISIT_SECONDS = 12 * 3600  # how often Orbit is asked again about the entries that had to stay
KEYS_MAX = 200  # of one request


class SentEntry(NamedTuple):
    id: int
    key: str
    next_attempt_at: Timestamp


class Release(NamedTuple):
    """Orbit's answer to a relay that wants to delete entries."""

    days: int | None  # for how long Orbit keeps succeeded tasks, if they have a period of their own
    keys: Sequence[str]  # the idempotency keys whose entries can be deleted


class SentEntries(Protocol):
    """The entries of one database and destination."""

    def sent(self, age: timedelta, after: SentEntry | None, limit: int) -> list[SentEntry]:
        """Read up to `limit` sent entries that are older than `age`. Begin after `after`, or at the oldest for None."""

    def delete(self, ids: Sequence[int]) -> object: ...


class Pruner:
    """Deletes old sent entries in batches.

    `release` asks Orbit which of some idempotency keys it no longer needs. `expire` deletes a batch of all entries that
    are older than an age, and returns whether there may be more.
    """

    def __init__(
        self, table: SentEntries, release: Callable[[Sequence[str]], Release], expire: Callable[[timedelta], bool]
    ) -> None:
        self._table = table
        self._release = release
        self._expire = expire
        self._after: SentEntry | None = None  # the last entry that Orbit was asked about
        self._revisit_at = 0.0  # the monotonic time at which to begin again at the oldest entry

    def step(self) -> bool:
        """Delete one batch, and return whether there may be more."""
        has_old_entry = bool(self._table.sent(SHORTEST_PERIOD, None, 1))
        if not has_old_entry:
            return False
        days = self._release([]).days  # Without keys, this only asks for the period.
        if days is None:  # Succeeded tasks have no period of their own, so only an entry's age counts.
            return self._expire(KEPT)
        period = timedelta(days=days)
        # `_expire` deletes entries without asking Orbit. Its age is at least a day longer than the period, so that
        # `_delete_released` gets to ask about each entry first.
        return self._delete_released(period + LAG) or self._expire(max(KEPT, period + timedelta(days=1)))

    def _delete_released(self, age: timedelta) -> bool:
        """Ask Orbit about a batch of entries older than `age`, and delete the released ones. Return if more may follow.

        Each call continues after the previous batch. Otherwise the entries that have to stay would fill every batch.
        """
        if time.monotonic() >= self._revisit_at:
            self._after = None
            self._revisit_at = time.monotonic() + REVISIT_SECONDS
        entries = self._table.sent(age, self._after, KEYS_MAX)
        if not entries:
            return False
        released = set(self._release([entry.key for entry in entries]).keys)
        if released:
            self._table.delete([entry.id for entry in entries if entry.key in released])
        self._after = entries[-1]
        return len(entries) == KEYS_MAX


def sent_query(before: Timestamp, after: SentEntry | None, limit: int) -> tuple[str, list[object]]:
    """Return the end of the WHERE clause for `SentEntries.sent`, and its parameters.

    Entries come in the order of the index `orbit_outbox_due`. `after` ended the previous batch, if there was one.
    """
    # `updated_at` leaves out an old entry that has only just been sent. It may still be in another relay's request, and
    # Orbit needs its idempotency key to recognize that request as a duplicate.
    condition = "state = 'SENT' AND next_attempt_at < %s AND updated_at < %s"
    values: list[object] = [before, before]
    if after is not None:
        condition += " AND next_attempt_at >= %s AND (next_attempt_at > %s OR id > %s)"
        values += [after.next_attempt_at, after.next_attempt_at, after.id]
    return f"{condition} ORDER BY next_attempt_at, id LIMIT {limit:d}", values
