"""Finds the tasks with a tag, and records their final states in its index (docs/internals/decisions/keys.md).

`orbit_task_tag` has one row for each tag of a task. Its `final_state` is `NOT_ENDED` until the task ends. `seeks` gives
ranges of that index, as FROM and WHERE clauses.
"""

from collections.abc import Collection, Mapping, Sequence

from django.db import connection
from django.db.models import Q

from tasks_app.contract.tag_index import TagIndex, Wanted, ids_query
from tasks_app.databases.dialect import Query
from tasks_app.databases.transactions import Tx, reading
from tasks_app.models import TaskTag


def index_of(tx: Tx) -> TagIndex:
    return TagIndex(tx.rows, connection.vendor)


def seeks(namespace_id: str, tag: str, states: Collection[str], handler_refs: Collection[int]) -> list[Query]:
    with reading() as tx:
        return index_of(tx).seeks(Wanted(("%s", [namespace_id]), tag, states, handler_refs))


def task_ids(ranges: Sequence[Query], conditions: Sequence[Query], direction: str, limit: int) -> list[str]:
    with reading() as tx:
        return [task_id for (task_id,) in tx.rows(*ids_query(ranges, conditions, direction, limit))]


def with_tag(namespace_id: str, tag: str | None, final_states: Collection[str]) -> Q:
    """Selects the tasks that have the tag and one of these `final_state` values. Without a tag, it selects all."""
    if tag is None:
        return Q()
    rows = TaskTag.objects.filter(namespace_id=namespace_id, tag=tag, final_state__in=final_states)
    return Q(task_id__in=rows.values("task_id"))


def has_tag(tag: str) -> Query:
    """Returns the SQL condition that the task `t` has the tag, for a query that finds its tasks by another index."""
    return "(SELECT 1 FROM orbit_task_tag g WHERE g.task_id = t.task_id AND g.tag = %s) = 1", [tag]


def update_statement(tx: Tx, columns_by_task: Mapping[str, Mapping[str, object]]) -> Query:
    """Returns the UPDATE that copies these columns to all of each task's tag rows. The tasks must be locked."""
    ordered = sorted(columns_by_task)
    columns = [columns_by_task[task_id] for task_id in ordered]
    return tx.dialect.update_by_id("orbit_task_tag", "task_id", ordered, columns)
