"""Finds the tasks that match a filter, without locks: a page of a list, or their IDs within a time limit.

The IDs of the page are found first, so that whole rows are read only for those tasks.

A search scans an index that has the order of task IDs, and checks each task. It scans in chunks, so that a filter that
matches nothing never reads millions of rows in one statement. If another index narrows the filter to few tasks, it
reads all of those instead, and the database sorts them.
"""

import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from tasks_app import ids
from tasks_app.contract.tag_index import ids_query
from tasks_app.databases.dialect import Query
from tasks_app.databases.transactions import Tx, reading
from tasks_app.domain.core.records import tags
from tasks_app.domain.core.records.references import newest_task_query
from tasks_app.domain.core.records.tags import has_tag
from tasks_app.domain.queries.reads import TaskView, children_sql, summaries
from tasks_app.domain.queries.task_filters import Conditions, IndexRange, TaskFilter, all_of, conditions_of
from tasks_app.domain.sequences.sequences import sequence_id
from tasks_app.domain.tenants import queues
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.limits import CHILD_RESULTS_BYTES_MAX, LIST_SCAN_ROWS, LIST_SECONDS_MAX
from tasks_app.states import TaskState


def page(
    principal: Principal, wanted: TaskFilter, *, limit: int, before: str | None
) -> tuple[list[TaskView], str | None]:
    """Returns up to `limit` tasks without payloads, newest first, and the next value of `before`, or None at the end.

    If a filter matches few of very many tasks, the page may be short or empty although it is not the last. The tasks of
    a sequence come in the sequence's order instead, and `before` is then a position in it.
    """
    conditions = _authorized_conditions(principal, wanted)
    if conditions is None:
        return [], None
    with reading() as tx:
        if wanted.in_sequence is not None:
            sequence = sequence_id(principal.namespace_id, wanted.in_sequence)
            task_ids, cursor = _page_of_sequence(tx, sequence, wanted, conditions, limit=limit, after=before)
        elif wanted.parent_task_id is not None:
            task_ids, cursor = _page_of_children(tx, principal, wanted, conditions, limit=limit, before=before)
        else:
            task_ids, cursor = find_ids(tx, principal, wanted, conditions, NEWEST_FIRST, limit=limit, after=before)
    return summaries(task_ids, with_results=wanted.with_results), cursor


def matching_ids(
    principal: Principal, wanted: TaskFilter, *, limit: int, after: str | None, also: Sequence[Query] = ()
) -> tuple[list[str], str | None]:
    """Returns a page like `page`, but only of IDs, and oldest first. The children of one parent come newest first.

    `also` has further conditions on the task `t`.
    """
    conditions = _authorized_conditions(principal, wanted)
    if conditions is None:
        return [], None
    conditions.checked_per_task += also
    with reading() as tx:
        if wanted.parent_task_id is not None:
            return _page_of_children(tx, principal, wanted, conditions, limit=limit, before=after)
        return find_ids(tx, principal, wanted, conditions, OLDEST_FIRST, limit=limit, after=after)


def _authorized_conditions(principal: Principal, wanted: TaskFilter) -> Conditions | None:
    """Returns the filter's conditions within the caller's scope, or None if no task can match."""
    if wanted.queue_id is not None:
        queues.get(principal, wanted.queue_id)  # This raises for an unknown queue, or one outside the scope.
    return conditions_of(principal, wanted)


def _page_of_children(
    tx: Tx, principal: Principal, wanted: TaskFilter, conditions: Conditions, *, limit: int, before: str | None
) -> tuple[list[str], str | None]:
    # The caller may name the parent by its reference. If no task has that reference, it is taken as the task's ID.
    id_or_reference = wanted.parent_task_id
    by_reference, reference_params = newest_task_query(principal.namespace_id, id_or_reference)
    of_parent = (f"c.parent_id = COALESCE(({by_reference}), %s)", [*reference_params, id_or_reference])
    child_conditions = [*conditions.combined(), of_parent]
    if before is not None:
        child_conditions.append(("c.child_id < %s", [before]))
    if wanted.tag is not None:
        child_conditions.append(has_tag(wanted.tag))
    where, params = all_of(child_conditions)
    size = f"COALESCE({tx.dialect.byte_length('t.result')}, 0)" if wanted.with_results else "0"
    rows = tx.rows(
        f"SELECT c.child_id, {size} FROM {children_sql(tx)} WHERE {where} ORDER BY c.child_id DESC LIMIT {limit + 1}",
        params,
    )
    child_ids = _until_results_fill_page(rows[:limit])
    next_before = child_ids[-1] if len(rows) > len(child_ids) else None
    return child_ids, next_before


def _until_results_fill_page(children: Sequence[tuple[str, int]]) -> list[str]:
    child_ids = []
    bytes_left = CHILD_RESULTS_BYTES_MAX
    for child_id, result_bytes in children:
        child_ids.append(child_id)
        bytes_left -= result_bytes
        if bytes_left <= 0:
            break
    return child_ids


def _page_of_sequence(
    tx: Tx, sequence: str, wanted: TaskFilter, conditions: Conditions, *, limit: int, after: str | None
) -> tuple[list[str], str | None]:
    task_conditions = conditions.combined()
    if wanted.tag is not None:
        task_conditions.append(has_tag(wanted.tag))
    task_matches, task_params = all_of(task_conditions)
    # Unlike a join, this subquery makes the database read the sequence's rows `p` first, and look up the task of each.
    lookup = f"SELECT CASE WHEN {task_matches} THEN 1 END FROM orbit_task t WHERE t.task_id = p.task_id"
    member_conditions: list[Query] = [("p.sequence_id = %s", [sequence]), (f"({lookup}) = 1", task_params)]
    if after is not None:
        member_conditions.append(("p.position > %s", [int(after)]))
    where, params = all_of(member_conditions)
    members = f"orbit_sequence_place p{tx.dialect.force_index('place_in_sequence')}"
    sql = f"SELECT p.task_id, p.position FROM {members} WHERE {where} ORDER BY p.position LIMIT {limit + 1}"
    rows = tx.rows(sql, params)
    task_ids = [task_id for task_id, _ in rows[:limit]]
    if len(rows) <= limit:
        return task_ids, None
    _, last_position = rows[limit - 1]
    return task_ids, str(last_position)


class Order(NamedTuple):
    """The SQL keyword and operators of an order of IDs, and the hex digit that it puts last."""

    keyword: str
    after: str
    up_to: str
    last_digit: str


NEWEST_FIRST: Final = Order("DESC", "<", ">=", "0")
OLDEST_FIRST: Final = Order("ASC", ">", "<=", "f")


def find_ids(
    tx: Tx,
    principal: Principal,
    wanted: TaskFilter,
    conditions: Conditions,
    order: Order,
    *,
    limit: int,
    after: str | None,
) -> tuple[list[str], str | None]:
    """Returns up to `limit` matching IDs, and the `after` of the next page, or None at the end."""
    if wanted.tag is None:
        scan = _scan_of_tasks(conditions)
    else:
        scan = _scan_of_tag(tx, principal.namespace_id, wanted.tag, wanted, conditions)
    search = _Search(tx, scan, order, masks_ids=principal.queue_scope is not None)
    task_ids, timed_out_at = search.run(after, count=limit + 1)
    if len(task_ids) > limit:
        return task_ids[:limit], task_ids[limit - 1]
    return task_ids, timed_out_at


@dataclass(frozen=True, slots=True)
class _TaskIndex:
    name: str
    id_column = "t.task_id"

    def query(self, tx: Tx, conditions: list[Query], order: Order, count: int, offset: int) -> Query:
        where, params = all_of(conditions)
        # Without the hint, the optimizers scan a whole namespace for a short range.
        sql = f"SELECT t.task_id FROM orbit_task t{tx.dialect.force_index(self.name)} WHERE {where}"
        return f"{sql} ORDER BY t.task_id {order.keyword} LIMIT {count} OFFSET {offset}", params


@dataclass(frozen=True, slots=True)
class _TagIndex:
    """The ranges of the tag index that contain the wanted tasks. In SQL, its rows are `g`."""

    ranges: Sequence[Query]
    id_column = "g.task_id"

    def query(self, tx: Tx, conditions: list[Query], order: Order, count: int, offset: int) -> Query:
        return ids_query(self.ranges, conditions, order.keyword, count, offset=offset)


@dataclass(frozen=True, slots=True)
class _Scan:
    index: _TaskIndex | _TagIndex
    served_by_index: list[Query]  # the conditions that select the range of `index`
    checked_per_row: list[Query]  # the remaining conditions
    alternative: IndexRange | None  # a range of another index, which is read instead if it has few tasks


def _scan_of_tasks(conditions: Conditions) -> _Scan:
    index, served_by_index = conditions.ordered_range
    return _Scan(_TaskIndex(index), served_by_index, conditions.checked_per_task, conditions.selective_range)


def _scan_of_tag(tx: Tx, namespace_id: str, tag: str, wanted: TaskFilter, conditions: Conditions) -> _Scan:
    states = [TaskState.FAILED] if wanted.dead else wanted.states
    index = _TagIndex(tags.seeks(namespace_id, tag, states, conditions.handler_refs))
    task_matches = tags.index_of(tx).task_matches(all_of(conditions.combined()))
    return _Scan(index, conditions.id_conditions(index.id_column), [task_matches], alternative=None)


@dataclass(frozen=True, slots=True)
class _Search:
    tx: Tx
    scan: _Scan
    order: Order
    masks_ids: bool  # whether the scan passes tasks whose IDs the caller must not learn

    def run(self, after: str | None, *, count: int) -> tuple[list[str], str | None]:
        """Returns up to `count` IDs, and the ID at which the scan stopped if its time ran out."""
        deadline = time.monotonic() + LIST_SECONDS_MAX
        alternative = self.scan.alternative
        task_ids: list[str] = []
        scanned_rows = alternative_rows_max = 0
        while True:
            unscanned = self._conditions_after(after)
            # The longer the scan takes, the larger an alternative is worth reading. So its size is checked again after
            # 1, 2, 4, ... chunks.
            if alternative is not None and scanned_rows >= alternative_rows_max:
                alternative_rows_max = max(LIST_SCAN_ROWS, 2 * scanned_rows)
                if self._has_at_most(alternative, alternative_rows_max):
                    task_ids += self._matches(_TaskIndex(alternative.index_name), unscanned, count - len(task_ids))
                    return task_ids, None

            chunk_rows = LIST_SCAN_ROWS
            if scanned_rows == 0 and isinstance(self.scan.index, _TagIndex):
                chunk_rows = min(count, LIST_SCAN_ROWS)  # Usually all rows in a tag's ranges match.
            chunk_end = self._end_of_chunk(unscanned, chunk_rows)
            task_ids += self._matches(
                self.scan.index, unscanned + self._conditions_up_to(chunk_end), count - len(task_ids)
            )
            if chunk_end is None or len(task_ids) == count:
                return task_ids, None
            if time.monotonic() >= deadline:
                return task_ids, chunk_end
            after = chunk_end
            scanned_rows += chunk_rows

    def _conditions_after(self, task_id: str | None) -> list[Query]:
        if task_id is None:
            return self.scan.served_by_index
        return [*self.scan.served_by_index, (f"{self.scan.index.id_column} {self.order.after} %s", [task_id])]

    def _conditions_up_to(self, task_id: str | None) -> list[Query]:
        if task_id is None:
            return []
        return [(f"{self.scan.index.id_column} {self.order.up_to} %s", [task_id])]

    def _end_of_chunk(self, unscanned: list[Query], chunk_rows: int) -> str | None:
        """Returns the ID up to which the next chunk reaches, or None if it needs no bound."""
        if not self.scan.checked_per_row:  # Every row matches, so the query's LIMIT is enough of a bound.
            return None
        last_ids = self._ids(self.scan.index, unscanned, count=1, offset=chunk_rows - 1)
        if not last_ids:
            return None
        last_id = last_ids[0]
        if not self.masks_ids:
            return last_id
        # The ID may become a cursor, which the caller can decode. It may belong to a task in a queue that the caller's
        # credential may not use, so its random part is replaced.
        return ids.masked(last_id, self.order.last_digit)

    def _matches(self, index: _TaskIndex | _TagIndex, in_range: list[Query], count: int) -> list[str]:
        return self._ids(index, in_range + self.scan.checked_per_row, count=count)

    def _ids(self, index: _TaskIndex | _TagIndex, conditions: list[Query], *, count: int, offset: int = 0) -> list[str]:
        query = index.query(self.tx, conditions, self.order, count, offset)
        return [task_id for (task_id,) in self.tx.rows(*query)]

    def _has_at_most(self, tasks: IndexRange, rows_max: int) -> bool:
        where, params = all_of(tasks.conditions)
        hint = self.tx.dialect.force_index(tasks.index_name)
        rows = f"SELECT 1 FROM orbit_task t{hint} WHERE {where} LIMIT {rows_max + 1}"
        return bool(self.tx.rows(f"SELECT COUNT(*) FROM ({rows}) few", params)[0][0] <= rows_max)
