"""Defines a kind of row for retention: its period, and the queries that find and delete its expired rows.

IDs begin with their time, so the oldest rows come first in the primary key, and no index on time is needed.

`batches.is_behind` tells the admin site whether retention lags, by calling `find` with yesterday's cutoff.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any, Final, NamedTuple

from django.db.models import Q

from tasks_app import ids
from tasks_app.databases import dialect
from tasks_app.databases.dialect import Query
from tasks_app.databases.index_hints import with_ids
from tasks_app.databases.transactions import Tx, database_now_us
from tasks_app.instants import US_PER_MS
from tasks_app.limits import MS_PER_DAY
from tasks_app.models import Task
from tasks_app.states import UNFINISHED

US_PER_DAY: Final = MS_PER_DAY * US_PER_MS
BEFORE_ALL_IDS: Final = ""

Row = tuple[Any, ...]

ANY_ROW: Final = "1 = 1"


class Found(NamedTuple):
    expired_ids: Sequence[Any]
    continue_after: Any  # None if no rows are left
    # Whether one of the other rows that were read may expire later. An unfinished task may still succeed, for example,
    # but a failed one will never belong to the kind "succeeded".
    needs_revisit: bool = True


class Scan(Enum):
    """What a round reads of a kind's table."""

    FROM_START = auto()  # Every round starts at `start_after`, because the rounds keep no position for this kind.
    FROM_LAST_ROUND = auto()  # The IDs rise with time, so it continues where the last round ended.
    ONCE_PER_REVISIT = auto()  # `find` reads the whole table, which is too slow for every round.


Find = Callable[[Tx, Any, int, int], Found]


@dataclass(frozen=True, slots=True)
class Kind:
    """The rows with one retention period, and the functions that find and delete them.

    `find(tx, after, cutoff, size)` examines up to `size` rows after the ID `after`.

    `delete(tx, row_ids, cutoff)` returns the number that it deleted.
    """

    name: str
    days: Callable[[], int]  # returns the retention period
    find: Find
    delete: Callable[[Tx, Sequence[Any], int], int]
    scan: Scan = Scan.FROM_START
    start_after: Any = BEFORE_ALL_IDS  # 0 for integer IDs
    # Stores the ID up to which nothing is left to delete, for a `find` that skips those rows itself.
    save_position: Callable[[str], None] | None = None
    # Replaces `find` in `is_behind`, if the oldest rows would not show whether retention lags.
    find_overdue: Find | None = None


def cutoff_of(days: int) -> int:
    return database_now_us() - days * US_PER_DAY


def assumed_now(cutoff: int, days: int) -> int:
    """Reverses `cutoff_of`. A `find` uses this instead of the clock, because its cutoff may be yesterday's."""
    return cutoff + days * US_PER_DAY


def oldest_rows(
    tx: Tx, table: str, id_column: str, columns: str, after: str, cutoff: int, size: int
) -> tuple[list[Row], Any]:
    """Returns the next `size` rows from before the cutoff, and the ID to continue after, or None at the end."""
    in_range = f"{id_column} > %s AND {id_column} < %s"
    rows = tx.rows(
        f"SELECT {id_column}, {columns} FROM {table} WHERE {in_range} ORDER BY {id_column} LIMIT {size}",
        [after, ids.id_floor(max(0, cutoff))],
    )
    return rows, last_id_if_full(rows, size)


def last_id_if_full(rows: Sequence[Row], size: int) -> Any:
    return rows[-1][0] if len(rows) == size else None


def of_ended_tasks(rows: Sequence[Row], *, as_of: int | None = None) -> list[Any]:
    """Takes (row ID, task ID) pairs, and returns the rows whose task is gone or had ended by `as_of`."""
    ended_later = Q() if as_of is None else Q(finished_at__gt=as_of)
    tasks = with_ids(Task, {task_id for _, task_id in rows}).filter(Q(state__in=sorted(UNFINISHED)) | ended_later)
    unfinished = set(tasks.values_list("pk", flat=True))
    return [row_id for row_id, task_id in rows if task_id not in unfinished]


def delete_rows(tx: Tx, table: str, id_column: str, row_ids: Sequence[Any], where: str = ANY_ROW) -> int:
    return tx.execute(*delete_statement(table, id_column, row_ids, where))


def delete_statement(table: str, id_column: str, row_ids: Sequence[Any], where: str = ANY_ROW) -> Query:
    return f"DELETE FROM {table} WHERE {id_column} IN ({dialect.placeholders(row_ids)}) AND {where}", sorted(row_ids)
