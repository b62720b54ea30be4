"""Describes a kind of row to retention."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from tasks_app.databases.transactions import Tx, database_now_us
from tasks_app.instants import US_PER_MS
from tasks_app.limits import MS_PER_DAY

US_PER_DAY: Final = MS_PER_DAY * US_PER_MS

Expired = tuple[Sequence[Any], Any]  # the first two fields of `Found`


class Found(NamedTuple):
    """The result of `Kind.find`: the keys to delete, and the key to continue after (None at the end).

    A kind whose rows lie among many with a longer period also sets `is_final`. The others return a plain pair.
    """

    keys: Sequence[Any]
    after: Any
    is_final: bool = False  # None of the other rows that were read can ever expire under this kind.


@dataclass(frozen=True, slots=True)
class Kind:
    """Rows with one retention period. A `cutoff` is the present less that period: older rows may have expired.

    `find(tx, after, cutoff, size)` reads `size` rows after a key. `delete(tx, keys, cutoff)` returns a row count.
    """

    name: str
    days: Callable[[], int]
    find: Callable[[Tx, Any, int, int], Expired | Found]
    delete: Callable[[Tx, Sequence[Any], int], int]
    start_after: Any = ""  # below every key
    save_position: Callable[[str], None] | None = None  # called with the key up to which nothing is left to delete
    resumes: bool = False  # Its keys are time-ordered ids, so a round can continue where the last one ended.
    scans_table: bool = False  # `find` reads the whole table, so it runs only twice a day.
    find_overdue: Callable[[Tx, Any, int, int], Expired | Found] | None = None  # replaces `find` in `is_behind`


def cutoff_of(days: int) -> int:
    return database_now_us() - days * US_PER_DAY
