"""Finds where a read of a time-ordered index range can start, so that it skips dead rows on PostgreSQL.

While an old snapshot keeps vacuum from removing dead rows, they pile up at the start of such a range. Its bookmark is
the time of its first live row. Bookmarks are used only while a snapshot is old, and a background thread refreshes them.
"""

import time
from collections.abc import Callable, Hashable
from functools import partial
from typing import Final, NamedTuple

from tasks_app.contract.bookmarks import Bookmarks
from tasks_app.databases.transactions import TRANSACTION_SECONDS_MAX, Tx, reading
from tasks_app.instants import US_PER_SECOND

FULL_READ_RATIO: Final = 100  # If reading a whole range took 1 second, the next such read is due 100 seconds later.
# A row becomes visible only at its commit, some time after the time that it records. These are the usual and the
# longest such delay.
_USUAL_COMMIT_US: Final = US_PER_SECOND
_LATEST_COMMIT_US: Final = int(TRANSACTION_SECONDS_MAX) * US_PER_SECOND

FirstTime = Callable[[Tx, int], int | None]

bookmarks: Final = Bookmarks(lambda sql: Tx().rows(sql))


class _Place(NamedTuple):
    start_us: int
    full_read_at: float


def start_time(name: Hashable, first_time: FirstTime) -> int | None:
    """Returns the time at which to start reading the range `name`, or None to read all of it.

    `first_time(tx, since)` finds the range's first time from `since` on. No transaction may write a time from before
    its own start into the range, because reads would miss that row.
    """
    # This sends no query. It returns the stored bookmark, and keeps `_find` for later refreshes.
    place = bookmarks.place(name, partial(_find, first_time))
    return None if place is None else place.start_us


def _find(first_time: FirstTime, previous: _Place | None) -> _Place:
    """Computes a new bookmark: the time of the first live row, but at least `_USUAL_COMMIT_US` ago.

    That margin lets reads find rows that are about to commit. For slower commits, the search starts `_LATEST_COMMIT_US`
    before the previous bookmark. At `full_read_at` it covers the whole range, for edited rows and clocks that were set
    back.
    """
    began_at = time.monotonic()
    with reading() as tx:
        latest_us = tx.now_us - _USUAL_COMMIT_US
        if previous is not None and began_at < previous.full_read_at:
            first_us = first_time(tx, min(previous.start_us, latest_us) - _LATEST_COMMIT_US)
            full_read_at = previous.full_read_at
        else:
            first_us = first_time(tx, 0)
            full_read_at = began_at + FULL_READ_RATIO * (time.monotonic() - began_at)
    start_us = latest_us if first_us is None else min(first_us, latest_us)
    return _Place(start_us, full_read_at)
