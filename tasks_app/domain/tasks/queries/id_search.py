"""Finds the IDs of matching tasks within a time limit."""

import time
from collections.abc import Sequence
from typing import Final, NamedTuple

from tasks_app.databases.dialect import Query
from tasks_app.databases.transactions import Tx
from tasks_app.domain.tasks.queries.task_filters import (
    Conditions,
    TaskFilter,
    all_of,
)
from tasks_app.domain.tasks.records import tags
from tasks_app.limits import LIST_SCAN_ROWS, LIST_SECONDS_MAX
from tasks_app.shared.tag_index import ids_query
from tasks_app.states import TaskState

_ID_TIME_DIGITS: Final = 16  # the time and a counter; the rest of an id is random


class Order(NamedTuple):
    """The SQL that scans task IDs in one direction."""

    keyword: str  # for ORDER BY
    beyond: str  # the comparison for IDs that come after a given one
    within: str  # the comparison for IDs up to and including a given one
    last_digit: str  # the hex digit that comes last


NEWEST_FIRST: Final = Order("DESC", "<", ">=", "0")
OLDEST_FIRST: Final = Order("ASC", ">", "<=", "f")


def through_tag(tx: Tx, plan: Conditions, namespace_id: str, wanted: TaskFilter) -> Conditions:
    """Returns a plan that scans the tag's rows `g` and looks up each task, or `plan` itself if no tag is wanted."""
    if wanted.tag is None:
        return plan
    states = [TaskState.FAILED] if wanted.dead else wanted.states
    return Conditions(
        scan=[(f"g.task_id {comparison} %s", [bound]) for comparison, bound in plan.id_range],
        rest=[tags.index_of(tx).task_matches(all_of(plan.scan + plan.rest))],
        tag_seeks=tags.seeks(namespace_id, wanted.tag, states, plan.handler_refs),
    )


def find_ids(
    tx: Tx, plan: Conditions, order: Order, *, start: str | None, count: int, is_scoped: bool
) -> tuple[list[str], str | None]:
    """Returns up to `count` ids that come after `start`, and the id at which the search stopped if it timed out.

    If `plan.index` matches few rows, all of them are read. Otherwise `plan.scan_index` is scanned in chunks, so that a
    filter that matches nothing never reads millions of rows in one statement. The longer that scan gets, the more rows
    count as few, so that a search for a long backlog does not read the whole history.
    """
    id_column = "g.task_id" if plan.tag_seeks else "t.task_id"
    source = plan.tag_seeks or plan.scan_index
    beyond = f"{id_column} {order.beyond} %s"
    scan = plan.scan if start is None else [*plan.scan, (beyond, [start])]
    found: list[str] = []
    ends_at = time.monotonic() + LIST_SECONDS_MAX
    scanned = 0
    few_rows = LIST_SCAN_ROWS
    while True:
        # The other index is tried at the start, and again whenever the scan has roughly doubled in length.
        if plan.indexed and 2 * scanned + LIST_SCAN_ROWS >= few_rows:
            if _has_at_most(tx, plan, few_rows):
                return found + _ids(tx, plan.index, scan + plan.rest, order, count - len(found)), None
            few_rows *= 2

        # Usually all rows of a tag's seeks match, so their first chunk is only as long as the page.
        chunk_size = min(count, LIST_SCAN_ROWS) if plan.tag_seeks and not scanned else LIST_SCAN_ROWS
        # Without further conditions, every scanned row matches, so the scan needs no bound.
        chunk_end = _chunk_end(tx, source, scan, order, chunk_size, is_scoped=is_scoped) if plan.rest else None
        chunk = scan if chunk_end is None else [*scan, (f"{id_column} {order.within} %s", [chunk_end])]
        found += _ids(tx, source, chunk + plan.rest, order, count - len(found))
        if chunk_end is None or len(found) == count:
            return found, None
        if time.monotonic() >= ends_at:
            return found, chunk_end
        scan = [*plan.scan, (beyond, [chunk_end])]
        scanned += chunk_size


def _chunk_end(
    tx: Tx, source: str | Sequence[Query], scan: list[Query], order: Order, size: int, *, is_scoped: bool
) -> str | None:
    """Returns the ID at which the scan's next `size` rows end, or None if fewer are left."""
    last_ids = _ids(tx, source, scan, order, 1, offset=size - 1)
    if not last_ids:
        return None
    last_id = last_ids[0]
    if not is_scoped:
        return last_id
    # The ID may become a cursor, which the caller can decode, and it may be that of a task outside the scope. So its
    # random part is replaced.
    return last_id[:_ID_TIME_DIGITS].ljust(len(last_id), order.last_digit)


def _has_at_most(tx: Tx, plan: Conditions, rows_max: int) -> bool:
    """Returns whether the plan's `index` matches at most so many rows."""
    where, params = all_of(plan.indexed)
    rows = f"SELECT 1 FROM orbit_task t{tx.dialect.force_index(plan.index)} WHERE {where} LIMIT {rows_max + 1}"
    return bool(tx.rows(f"SELECT COUNT(*) FROM ({rows}) few", params)[0][0] <= rows_max)


def _ids(
    tx: Tx, source: str | Sequence[Query], conditions: list[Query], order: Order, count: int, *, offset: int = 0
) -> list[str]:
    """Returns ids in order, from an index of the tasks or from a tag's seeks.

    Without the index hint, the optimizers scan a whole namespace for a short range.
    """
    if isinstance(source, str):
        where, params = all_of(conditions)
        sql = f"SELECT t.task_id FROM orbit_task t{tx.dialect.force_index(source)} WHERE {where}"
        rows = tx.rows(f"{sql} ORDER BY t.task_id {order.keyword} LIMIT {count} OFFSET {offset}", params)
    else:
        rows = tx.rows(*ids_query(source, conditions, order.keyword, count, offset=offset))
    return [task_id for (task_id,) in rows]
