"""Finds the superseded entries that a relay can delete: old debounced calls that newer ones replaced.

In the index, they lie among refused entries, which stay. The search remembers its position, so that it does not read
those every time.
"""

import time
from collections.abc import Callable
from datetime import datetime

from .pruning import LAG, REVISIT_SECONDS
from .table import Timestamp


class SupersededScan:
    """A search that starts where the last one without a result ended, and at the beginning twice a day.

    `execute` runs a query with its parameters, and `adapt` converts a datetime for the database driver.
    """

    def __init__(self, execute: Callable[..., list[tuple[int]]], adapt: Callable[[datetime], Timestamp]) -> None:
        self._execute = execute
        self._adapt = adapt
        self._start: datetime | None = None
        self._revisit_at = 0.0

    def expired(self, table: str, destination: str, before: datetime, limit: int) -> list[int]:
        """Return the IDs of the oldest entries that were superseded before a moment."""
        if time.monotonic() >= self._revisit_at:
            self._start = None
            self._revisit_at = time.monotonic() + REVISIT_SECONDS
        # `next_attempt_at` is never later than `updated_at`, and it is in the index.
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
            self._start = before - LAG
        return [entry_id for (entry_id,) in rows]
