"""Reads and deletes rows by primary key, for the kinds of retention.

IDs begin with their time of creation, so the rows that may be old enough are the start of the primary key. No index on
time is needed.
"""

from collections.abc import Sequence
from typing import Any, Final

from django.db.models import Q

from tasks_app import ids
from tasks_app.databases import dialect
from tasks_app.databases.dialect import Query
from tasks_app.databases.index_hints import with_ids
from tasks_app.databases.transactions import Tx
from tasks_app.domain.upkeep.checks import Row
from tasks_app.models import Task
from tasks_app.states import UNFINISHED

ANY_ROW: Final = "1 = 1"


def oldest_rows(
    tx: Tx, table: str, id_column: str, columns: str, after: str, cutoff: int, size: int
) -> tuple[list[Row], Any]:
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
