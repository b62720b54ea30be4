"""Deletes sent entries: when Orbit has deleted an entry's succeeded task, or after `KEPT`.

ORBIT_RETAIN_SUCCEEDED can give succeeded tasks a retention *period* of their own, but an outbox does not know how its
tasks ended. So the relay sends Orbit the keys of older entries, and deletes those whose tasks are gone, which Orbit
*releases*. The request also tells Orbit that they will not be sent again.
"""

import time
from collections.abc import Callable, Sequence
from datetime import datetime, timedelta
from typing import NamedTuple

from .statements import COMMAND_TABLE
from .table import BEFORE_ALL_KEYS, OutboxTable, Timestamp

KEPT = timedelta(days=30)
SHORTEST_PERIOD = timedelta(days=1)  # No server has a shorter period, so younger entries need no request.
# Added to the period, which starts when a task ends, not when its entry is sent.
LAG = timedelta(hours=1)
REVISIT_SECONDS = 12 * 3600  # how often Orbit is asked again about the entries that had to stay
KEYS_MAX = 200  # in one request to Orbit
PRUNE_SECONDS = 600.0  # between two searches for expired entries
PRUNE_ENTRIES = 500  # deleted in one batch


class SentEntry(NamedTuple):
    id: int
    key: str
    next_attempt_at: Timestamp


class Release(NamedTuple):
    days: int | None  # the period, if there is one
    keys: Sequence[str]  # whose entries can be deleted


class Pruner:
    def __init__(self, table: OutboxTable, release: Callable[[Sequence[str]], Release]) -> None:
        self._table = table
        self._release = release
        self._due_at = 0.0
        self._after: SentEntry | None = None  # the last entry that Orbit was asked about
        self._revisit_at = 0.0

    def step_if_due(self, kept: timedelta | None = None) -> bool:
        """Delete one batch, and return whether there may be more.

        With `kept`, Orbit is not asked, and all sent entries that are older than that are deleted.
        """
        if time.monotonic() < self._due_at:
            return False
        pause = PRUNE_SECONDS if kept is None else min(PRUNE_SECONDS, kept.total_seconds())
        self._due_at = time.monotonic() + pause  # The pause also follows an error.
        has_more = self._step() if kept is None else self._expire(kept)
        if has_more:
            self._due_at = 0.0
        return has_more

    def delete_older(self, before: datetime, limit: int = PRUNE_ENTRIES) -> int:
        """Delete up to `limit` sent or superseded entries, and return how many. Refused commands go too."""
        table, moment = self._table, self._table.moment(before)
        is_old = "destination = %s AND next_attempt_at < %s"
        table.execute(f"DELETE FROM {COMMAND_TABLE} WHERE state = 'REFUSED' AND {is_old}", table.destination, moment)
        # Superseded entries have the lowest `fairness_hash`, which keeps them together in this index.
        superseded = f"state = 'REFUSED' AND fairness_hash = {BEFORE_ALL_KEYS} AND {is_old} AND updated_at < %s"
        select = f"SELECT id FROM {table.by_index('orbit_outbox_by_key')} WHERE {superseded} LIMIT {limit:d}"
        ids = [entry_id for (entry_id,) in table.execute(select, table.destination, moment, moment)]
        ids += [entry.id for entry in self._sent(before, None, limit - len(ids))]
        return table.delete(ids) if ids else 0

    def _expire(self, age: timedelta) -> bool:
        return self.delete_older(self._table.now() - age, PRUNE_ENTRIES) >= PRUNE_ENTRIES

    def _step(self) -> bool:
        has_old_entry = bool(self._sent(self._table.now() - SHORTEST_PERIOD, None, 1))
        if not has_old_entry:
            return False
        days = self._release([]).days  # Without keys, this only asks for the period.
        if days is None:
            return self._expire(KEPT)
        period = timedelta(days=days)
        # `_expire` does not ask Orbit, so it waits a day longer and lets `_delete_released` ask first.
        return self._delete_released(period + LAG) or self._expire(max(KEPT, period + timedelta(days=1)))

    def _delete_released(self, age: timedelta) -> bool:
        """Delete a batch of released entries, and return whether more may follow.

        Each call continues after the previous batch, or the entries that have to stay would fill every batch.
        """
        if time.monotonic() >= self._revisit_at:
            self._after = None
            self._revisit_at = time.monotonic() + REVISIT_SECONDS
        entries = self._sent(self._table.now() - age, self._after, KEYS_MAX)
        if not entries:
            return False
        released = set(self._release([entry.key for entry in entries]).keys)
        if released:
            self._table.delete([entry.id for entry in entries if entry.key in released])
        self._after = entries[-1]
        return len(entries) == KEYS_MAX

    def _sent(self, before: datetime, after: SentEntry | None, limit: int) -> list[SentEntry]:
        """Return entries that were last due, and were sent, before a moment. The list continues after `after`."""
        table, moment = self._table, self._table.moment(before)
        # `updated_at` is when the entry was sent. An old entry that was only just sent must stay, because it may still
        # be in another relay's request, which Orbit must recognize as a duplicate.
        condition = "state = 'SENT' AND destination = %s AND next_attempt_at < %s AND updated_at < %s"
        values: list[object] = [table.destination, moment, moment]
        if after is not None:
            condition += " AND next_attempt_at >= %s AND (next_attempt_at > %s OR id > %s)"
            values += [after.next_attempt_at, after.next_attempt_at, after.id]
        columns = ", ".join(map(table.connection.ops.quote_name, SentEntry._fields))
        source = f"{table.by_index('orbit_outbox_due')} WHERE {condition} ORDER BY next_attempt_at, id LIMIT {limit:d}"
        return [SentEntry._make(row) for row in table.execute(f"SELECT {columns} FROM {source}", *values)]
