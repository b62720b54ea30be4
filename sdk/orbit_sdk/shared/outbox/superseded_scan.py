"""Finds the superseded entries that a relay can delete: old debounced calls that newer ones replaced.

Superseded entries have the state REFUSED, so the index mixes them with the entries that Orbit has refused, which are
kept. The search remembers its position, so that it does not read the kept entries every time.
"""

import time
from collections.abc import Callable
from datetime import datetime

from .pruning import LAG, REVISIT_SECONDS
from .table import Timestamp


class SupersededScan:
    """Remembers how far the index is free of superseded entries, so that later searches can skip that part.

    The position advances when a search finds nothing, and returns to the beginning of the index twice a day.

    `execute` runs a query with its parameters, and `adapt` converts a datetime for the database driver.
    """

    def __init__(self, execute: Callable[..., list[tuple[int]]], adapt: Callable[[datetime], Timestamp]) -> None:
        self._execute = execute
        self._adapt = adapt
        self._start: datetime | None = None  # where the search begins; None is the beginning of the index
        self._revisit_at = 0.0  # the monotonic time at which `_start` is reset

    def expired(self, table: str, destination: str, before: datetime, limit: int) -> list[int]:
        """Return the IDs of the oldest entries that were superseded before a moment."""
        if time.monotonic() >= self._revisit_at:
            self._start = None
            self._revisit_at = time.monotonic() + REVISIT_SECONDS
        # The test of `updated_at` is the one that matters. That of `next_attempt_at`, which is never later, lets the
        # database use the index.
        condition = "destination = %s AND next_attempt_at < %s AND updated_at < %s"
        values: list[object] = [destination, self._adapt(before), self._adapt(before)]
        if self._start is not None:
            condition += " AND next_attempt_at >= %s"
            values.append(self._adapt(self._start))
        rows = self._execute(
            f"SELECT id FROM {table} WHERE state = 'REFUSED' AND superseded_by IS NOT NULL AND {condition}"
            f" ORDER BY next_attempt_at, id LIMIT {limit:d}",
            *values,
        )
        if not rows:
            self._start = before - LAG  # The next search overlaps this one by LAG, which is an hour.
        return [entry_id for (entry_id,) in rows]
