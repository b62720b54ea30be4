"""The queries that several kinds share."""

from collections.abc import Sequence
from typing import Any

from django.db.models import Q

from tasks_app import ids
from tasks_app.databases import dialect
from tasks_app.databases.dialect import Query
from tasks_app.databases.index_hints import with_ids
from tasks_app.databases.transactions import Tx
from tasks_app.domain.upkeep.checks import Row
from tasks_app.models import Task
from tasks_app.states import UNFINISHED


def oldest_rows(
    tx: Tx, table: str, key: str, columns: str, after: str, cutoff: int, size: int
) -> tuple[list[Row], Any]:
    """The next rows that were made before the cutoff, and the last key if there may be more."""
    rows = tx.rows(
        f"SELECT {key}, {columns} FROM {table} WHERE {key} > %s AND {key} < %s ORDER BY {key} LIMIT {size}",
        [after, ids.id_floor(max(0, cutoff))],
    )
    return rows, rows[-1][0] if len(rows) == size else None


def of_ended_tasks(rows: Sequence[Row], *, as_of: int | None = None) -> list[Any]:
    """The keys of those (key, task id) pairs that name no unfinished task, and none that ended after `as_of`.

    Callers compute `as_of` as the cutoff plus the period, which normally gives the present. For `is_behind` it gives a
    day ago, so the old rows of a task that has only just ended are not overdue.
    """
    ended_later = Q() if as_of is None else Q(finished_at__gt=as_of)
    tasks = with_ids(Task, {task_id for _, task_id in rows}).filter(Q(state__in=sorted(UNFINISHED)) | ended_later)
    unfinished = set(tasks.values_list("pk", flat=True))
    return [key for key, task_id in rows if task_id not in unfinished]


def delete_rows(tx: Tx, table: str, key: str, keys: Sequence[Any], where: str = "1 = 1") -> int:
    return tx.execute(*delete_statement(table, key, keys, where))


def delete_statement(table: str, key: str, keys: Sequence[Any], where: str = "1 = 1") -> Query:
    return f"DELETE FROM {table} WHERE {key} IN ({dialect.placeholders(keys)}) AND {where}", sorted(keys)
