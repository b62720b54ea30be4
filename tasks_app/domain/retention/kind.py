"""Defines what retention must know about a kind of row: its period, and how to find and delete the expired ones."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any, Final, NamedTuple

from tasks_app.databases.transactions import Tx, database_now_us
from tasks_app.instants import US_PER_MS
from tasks_app.limits import MS_PER_DAY

US_PER_DAY: Final = MS_PER_DAY * US_PER_MS
BEFORE_ALL_IDS: Final = ""


class Found(NamedTuple):
    expired_ids: Sequence[Any]
    continue_after: Any  # the ID after which to read next, or None if no rows are left
    # Whether one of the other rows that were read may expire later. An unfinished task may still succeed, for example,
    # but a failed one will never belong to the kind "succeeded".
    needs_revisit: bool = True


class Scan(Enum):
    FROM_START = auto()
    FROM_LAST_ROUND = auto()  # The IDs rise with time, so a round continues where the last one ended.
    ONCE_PER_REVISIT = auto()  # `find` reads the whole table, which is too slow for every round.


Find = Callable[[Tx, Any, int, int], Found]


@dataclass(frozen=True, slots=True)
class Kind:
    """The functions are `find(tx, after, cutoff, size)` and `delete(tx, row_ids, cutoff)`, which returns a count."""

    name: str
    days: Callable[[], int]
    find: Find
    delete: Callable[[Tx, Sequence[Any], int], int]
    scan: Scan = Scan.FROM_START
    start_after: Any = BEFORE_ALL_IDS
    save_position: Callable[[str], None] | None = None  # called with the ID up to which nothing is left to delete
    find_overdue: Find | None = None  # replaces `find` in `is_behind`


def cutoff_of(days: int) -> int:
    return database_now_us() - days * US_PER_DAY


def assumed_now(cutoff: int, days: int) -> int:
    """A `find` uses this instead of the clock, because `is_behind` passes yesterday's cutoff."""
    return cutoff + days * US_PER_DAY
