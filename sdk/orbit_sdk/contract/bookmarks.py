"""Lets ordered reads skip the dead rows that an old snapshot keeps on PostgreSQL (docs/internals/decisions/indexes.md).

Such rows pile up at the start of the index ranges that Orbit polls. A *bookmark* stores the *place* of a range's first
live row, in any form that its reader chooses.
"""

import time
from collections import deque
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass
from typing import Any, Final, TypeVar

Place = TypeVar("Place")

CHECK_SECONDS: Final = 10.0
UNUSED_SECONDS: Final = 60.0
_CHECKS_UNTIL_OLD: Final = 2  # A snapshot can be old if it already existed this many checks ago.
_TRANSACTIONS_MIN: Final = 100  # If fewer have begun since a snapshot, it keeps too few dead rows to matter.

# Returns the next transaction ID, and the age of the oldest ID that a session or a replication slot still needs.
# Writers in other databases show indirectly, in this session's own snapshot. Standbys' sessions have no `datname`.
_HORIZON: Final = """
    SELECT pg_snapshot_xmax(pg_current_snapshot())::text::bigint, GREATEST(
        (SELECT MAX(age(backend_xmin)) FROM pg_stat_activity WHERE (datname IS NULL OR datname = current_database())
            AND pid NOT IN (SELECT pid FROM pg_stat_progress_vacuum)),
        (SELECT MAX(age(xmin)) FROM pg_replication_slots), 0)
"""


@dataclass(slots=True)
class _Bookmark[Place]:
    find: Callable[[Place | None], Place]
    place: Place | None = None
    used_at: float = 0.0


class Bookmarks:
    """The bookmarks in one database. Any thread may use them, and one thread must keep calling `refresh`."""

    def __init__(self, query: Callable[[str], Sequence[Sequence[Any]]]) -> None:
        self.has_old_snapshot = False
        self._query = query
        self._bookmarks: dict[Hashable, _Bookmark[Any]] = {}
        self._next_ids: deque[int] = deque(maxlen=_CHECKS_UNTIL_OLD + 1)
        self._check_at = 0.0

    def place(self, name: Hashable, find: Callable[[Place | None], Place]) -> Place | None:
        """Return where a read of the range `name` may start, or None for the beginning. Sends no statement.

        Each `refresh` calls `find` with the previous place. A row committed below a bookmark stays hidden until then.
        """
        if not self.has_old_snapshot:
            return None
        bookmark: _Bookmark[Place] = self._bookmarks.setdefault(name, _Bookmark(find))
        bookmark.used_at = time.monotonic()
        return bookmark.place

    def refresh(self) -> None:
        # An error drops all bookmarks, because an outdated one could hide rows.
        try:
            if time.monotonic() >= self._check_at:
                self.check_snapshots()
            for name, bookmark in self._bookmarks.copy().items():
                if self.has_old_snapshot and time.monotonic() < bookmark.used_at + UNUSED_SECONDS:
                    bookmark.place = bookmark.find(bookmark.place)
                else:
                    del self._bookmarks[name]
        except Exception:
            self._bookmarks.clear()
            raise

    def check_snapshots(self) -> None:
        self._check_at = time.monotonic() + CHECK_SECONDS
        ((next_id, age),) = self._query(_HORIZON)
        self._next_ids.append(next_id)
        oldest_needed_id = next_id - age
        # Transaction IDs rise with time, so a snapshot that needs an ID from before the earliest check is that old.
        has_lasted = len(self._next_ids) > _CHECKS_UNTIL_OLD and oldest_needed_id <= self._next_ids[0]
        self.has_old_snapshot = has_lasted and age >= _TRANSACTIONS_MIN
