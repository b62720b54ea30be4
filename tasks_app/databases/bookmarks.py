"""Holds this process's bookmarks in Orbit's tables, and finds those of the ranges that are ordered by time."""

import time
from collections.abc import Callable, Hashable
from functools import partial
from typing import Final, NamedTuple

from tasks_app.databases.transactions import TRANSACTION_SECONDS_MAX, Tx, reading
from tasks_app.instants import US_PER_SECOND
from tasks_app.shared.bookmarks import Bookmarks

FULL_READ_RATIO: Final = 100  # A whole range is read again after this multiple of the time that it took.
_USUAL_COMMIT_US: Final = US_PER_SECOND
_LATEST_COMMIT_US: Final = int(TRANSACTION_SECONDS_MAX) * US_PER_SECOND

FirstTime = Callable[[Tx, int], int | None]  # returns the time of the first live row from a given time on

bookmarks: Final = Bookmarks(lambda sql: Tx().rows(sql))


class _Place(NamedTuple):
    start_us: int
    full_read_at: float


def start_time(name: Hashable, first_time: FirstTime) -> int | None:
    """Where to start in a range in which no transaction writes a time before its own start, or None for all of it."""
    place = bookmarks.place(name, partial(_find, first_time))
    return None if place is None else place.start_us


def _find(first_time: FirstTime, previous: _Place | None) -> _Place:
    """Looks back as far as a transaction lasts. The rare full reads cover edited rows and a clock that was set back."""
    began_at = time.monotonic()
    with reading() as tx:
        latest_us = tx.now_us - _USUAL_COMMIT_US
        if previous is not None and began_at < previous.full_read_at:
            first_us = first_time(tx, min(previous.start_us, latest_us) - _LATEST_COMMIT_US)
            full_read_at = previous.full_read_at
        else:
            first_us = first_time(tx, 0)
            full_read_at = began_at + FULL_READ_RATIO * (time.monotonic() - began_at)
    return _Place(latest_us if first_us is None else min(first_us, latest_us), full_read_at)
