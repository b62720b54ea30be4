"""Reads tasks: one by id, or a page of a filtered list. Takes no locks.

A task is looked up by id and namespace together, so another tenant's id costs the same as one that was never issued.

No index serves every filter, so a list is read in three steps. `_plan` sorts the filter's conditions by the indexes
that can serve them, `_search` finds the IDs of a page within a time limit, and `summaries` reads those tasks.

In the SQL, `t` is the task and `g` a row of the tag index. A *summary* is a task without its payload and, by default,
its result. A tag's *seeks* are the ranges of the tag index that contain its matching tasks. A credential's *scope* is
the set of queues that it may use.
"""

import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from tasks_app import ids
from tasks_app.databases import dialect
from tasks_app.databases.dialect import Query
from tasks_app.databases.transactions import Tx, reading
from tasks_app.domain.tasks.ordering.sequences import sequence_id
from tasks_app.domain.tasks.records import tags
from tasks_app.domain.tasks.records.references import newest_task_query
from tasks_app.domain.tasks.records.tags import has_tag
from tasks_app.domain.tenants import queues
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.errors import NotFound
from tasks_app.instants import US_PER_SECOND
from tasks_app.limits import CHILD_RESULTS_BYTES_MAX, LIST_SCAN_ROWS, LIST_SECONDS_MAX
from tasks_app.models import Handler, ResourceKey
from tasks_app.rules.restores import token_after_ending
from tasks_app.rules.retries import RetryPolicy, mode_of
from tasks_app.shared.messages import NO_SUCH_TASK
from tasks_app.shared.tag_index import ids_query
from tasks_app.shared.tags import decode_tags
from tasks_app.states import TaskState


@dataclass(slots=True)
class TaskView:
    """A task as it is shown. `payload`, `result` and `error` are JSON text; a summary lacks the first two."""

    task_id: str
    queue_id: str
    handler: str
    handler_version: str
    payload_version: str
    payload: str | None
    priority: int
    state: str
    available_at: int
    deadline_at: int | None
    attempt_timeout_ms: int | None
    resource_key: str | None
    plan_id: str | None
    parent_task_id: str | None
    created_at: int
    updated_at: int
    retry: RetryPolicy
    fairness_key: str | None = None
    unique_key: str | None = None
    is_sensitive: bool | None = None
    tags: tuple[str, ...] = ()
    sequence_key: str | None = None
    sequence_continues: bool | None = None
    # Fields that are empty for a new task:
    revision: int = 1
    attempts: int = 0
    losses: int = 0
    yields: int = 0
    finished_at: int | None = None
    cancel_requested_at: int | None = None
    replayed_from: str | None = None
    replayed_as: str | None = None
    result: str | None = None
    error: str | None = None
    superseded_by: str | None = None
    erased_at: int | None = None
    fencing_token: int = 0
    recovered_at: int | None = None  # when the database was last recovered after a restore

    @property
    def restore_token(self) -> int | None:
        """The fencing token for this task's follow-up tasks, if they may have run before a restore, or else None."""
        return token_after_ending(
            self.fencing_token,
            self.recovered_at,
            created_at=self.created_at,
            finished_at=self.finished_at,
            is_canceled=self.state == TaskState.CANCELED,
        )


_ID_TIME_DIGITS: Final = 16  # the time and a counter; the rest of an id is random

# In the order of the fields of `TaskView`.
_COLUMNS: Final = (
    "t.task_id, t.queue_id, h.handler, h.handler_version, t.payload_version, {payload}, t.priority, t.state,"
    " t.available_at, t.deadline_at, t.attempt_timeout_ms, k.resource_key, t.plan_id, t.parent_task_id, t.created_at,"
    " t.updated_at, t.retry_mode, t.retry_on_request, t.max_attempts, t.initial_backoff_ms, t.max_backoff_ms,"
    " t.multiplier, t.fairness_key, t.unique_key, t.is_sensitive, t.tags, t.sequence_key, t.sequence_continues,"
    " t.revision, t.attempts, t.losses, t.yields, t.finished_at, t.cancel_requested_at,"
    " t.replayed_from, t.replayed_as, {result}, t.error, t.superseded_by, t.erased_at, t.fencing_token,"
    " (SELECT i.recovered_at FROM orbit_database_identity i WHERE i.identity_id = 1)"
)
_RETRY_COLUMNS: Final = slice(16, 22)  # from `retry_mode` to `multiplier`; they become `TaskView.retry`
_TAGS_COLUMN: Final = _COLUMNS.split(", ").index("t.tags")
_ALL_COLUMNS: Final = _COLUMNS.format(payload="t.payload", result="t.result")
_JOINS: Final = (
    " JOIN orbit_handler h ON h.handler_ref = t.handler_ref"
    " LEFT JOIN orbit_resource_key k ON k.resource_ref = t.resource_ref"
)


def _view(row: Sequence[Any]) -> TaskView:
    """Returns the task in a row of `_COLUMNS`."""
    values = list(row)
    values[_TAGS_COLUMN] = decode_tags(row[_TAGS_COLUMN])
    mode, on_request, *numbers = row[_RETRY_COLUMNS]
    values[_RETRY_COLUMNS] = [RetryPolicy(mode_of(mode, on_request), *numbers)]
    return TaskView(*values)


def get(principal: Principal, task_id: str) -> TaskView:
    """Returns a task. Raises NotFound, or PermissionDenied if its queue is outside the credential's scope."""
    task = find(principal, task_id)
    if task is None:
        raise NotFound(NO_SUCH_TASK)
    principal.require_queue(task.queue_id)
    return task


def find(principal: Principal, task_id: str) -> TaskView | None:
    """Returns the task, or None if it was pruned. The caller must have checked the scope."""
    sql = f"SELECT {_ALL_COLUMNS} FROM orbit_task t{_JOINS} WHERE t.task_id = %s AND t.namespace_id = %s"
    with reading() as tx:
        row = tx.row(sql, [task_id, principal.namespace_id])
    return None if row is None else _view(row)


@dataclass(frozen=True, slots=True)
class TaskFilter:
    """Filters for a list of tasks. None or an empty value matches everything. Times are in microseconds."""

    queue_id: str | None = None
    states: Sequence[TaskState] = ()
    handler: str | None = None
    priority: int | None = None
    resource_key: str | None = None
    created_from: int | None = None
    created_to: int | None = None
    dead: bool | None = None  # whether it is a dead letter: FAILED, and neither replayed nor dismissed
    parent_task_id: str | None = None
    with_results: bool = False  # only with `parent_task_id`
    fairness_key: str | None = None
    tag: str | None = None
    in_sequence: str | None = None  # only for `page`, which then has the order of the sequence


def page(
    principal: Principal, wanted: TaskFilter, *, limit: int, before: str | None
) -> tuple[list[TaskView], str | None]:
    """Returns up to `limit` summaries in the credential's scope, newest first, and the ID to continue before.

    That ID is None at the end.

    If a filter matches few of very many tasks, the page may be short or empty although there is an id to continue at.
    Raises NotFound or PermissionDenied for the queue of the filter.
    """
    if wanted.queue_id is not None:
        queues.get(principal, wanted.queue_id)
    plan = _plan(principal, wanted)
    if plan is None:
        return [], None
    with reading() as tx:
        # Select the ids first, then read full rows only for the page.
        if wanted.in_sequence is not None:
            sequence = sequence_id(principal.namespace_id, wanted.in_sequence)
            found, last = _in_sequence(tx, sequence, wanted.tag, plan, limit=limit, after=before)
        elif wanted.parent_task_id is not None:
            found, last = _children(tx, principal.namespace_id, wanted, plan, limit=limit, before=before)
        else:
            is_scoped = principal.queue_scope is not None
            plan = _through_tag(tx, plan, principal.namespace_id, wanted)
            found, last = _search(tx, plan, _NEWEST_FIRST, start=before, count=limit + 1, is_scoped=is_scoped)
            if len(found) > limit:
                found, last = found[:limit], found[limit - 1]
    return summaries(found, with_results=wanted.with_results), last


def summaries(task_ids: Sequence[str], *, with_results: bool = False) -> list[TaskView]:
    """Returns the tasks that still exist, in the given order. The caller must have checked the namespace and scope."""
    if not task_ids:
        return []
    where, params = _in_condition("t.task_id", task_ids)
    columns = _COLUMNS.format(payload="NULL", result="t.result" if with_results else "NULL")
    with reading() as tx:
        tasks = f"orbit_task t{tx.dialect.force_primary_key()}{_JOINS}"
        rows = tx.rows(f"SELECT {columns} FROM {tasks} WHERE {where}", params)
    views = {view.task_id: view for view in map(_view, rows)}
    return [views[task_id] for task_id in task_ids if task_id in views]


def matching_ids(
    principal: Principal, wanted: TaskFilter, *, limit: int, after: str | None, also: Sequence[Query] = ()
) -> tuple[list[str], str | None]:
    """Like `page`, but returns only IDs, oldest first. The children of one parent come newest first.

    `also` has further conditions on the task `t`.
    """
    if wanted.queue_id is not None:
        queues.get(principal, wanted.queue_id)
    plan = _plan(principal, wanted)
    if plan is None:
        return [], None
    plan.rest += also
    with reading() as tx:
        if wanted.parent_task_id is not None:
            return _children(tx, principal.namespace_id, wanted, plan, limit=limit, before=after)
        is_scoped = principal.queue_scope is not None
        plan = _through_tag(tx, plan, principal.namespace_id, wanted)
        found, last = _search(tx, plan, _OLDEST_FIRST, start=after, count=limit + 1, is_scoped=is_scoped)
    if len(found) > limit:
        return found[:limit], found[limit - 1]
    return found, last


class _Order(NamedTuple):
    """The SQL that scans task IDs in one direction."""

    keyword: str  # for ORDER BY
    beyond: str  # the comparison for IDs that come after a given one
    within: str  # the comparison for IDs up to and including a given one
    last_digit: str  # the hex digit that comes last


_NEWEST_FIRST: Final = _Order("DESC", "<", ">=", "0")
_OLDEST_FIRST: Final = _Order("ASC", ">", "<=", "f")


@dataclass(slots=True)
class _Plan:
    """The conditions of a filter, grouped by the index that serves them.

    `_search` has two ways to find the matches. It can scan `scan_index`, which has the order of the page, and check
    `rest` on each task. If `index` matches only few tasks, it reads all of those instead, and sorts them.
    """

    scan: list[Query]  # served by `scan_index`, in the order of ids
    scan_index: str = "task_in_namespace"
    rest: list[Query] = field(default_factory=list)  # all conditions that `scan_index` does not serve
    indexed: list[Query] = field(default_factory=list)  # those of `rest` that `index` serves, in another order
    index: str = "task_in_state"
    handler_refs: Sequence[int] = ()
    id_range: list[tuple[str, str]] = field(default_factory=list)  # the comparisons of `scan` with a task ID
    tag_seeks: Sequence[Query] = ()  # If set, their rows `g` are scanned instead of `scan_index`.


def _through_tag(tx: Tx, plan: _Plan, namespace_id: str, wanted: TaskFilter) -> _Plan:
    """Returns a plan that scans the tag's rows `g` and looks up each task, or `plan` itself if no tag is wanted."""
    if wanted.tag is None:
        return plan
    states = [TaskState.FAILED] if wanted.dead else wanted.states
    return _Plan(
        scan=[(f"g.task_id {comparison} %s", [bound]) for comparison, bound in plan.id_range],
        rest=[tags.index_of(tx).task_matches(_where(plan.scan + plan.rest))],
        tag_seeks=tags.seeks(namespace_id, wanted.tag, states, plan.handler_refs),
    )


def children_sql(tx: Tx) -> str:
    """Returns the FROM clause for reading children by parent, with the links as `c` and the children as `t`."""
    by_parent, by_id = tx.dialect.force_index("child_of_parent"), tx.dialect.force_primary_key()
    return f"orbit_child c{by_parent} JOIN orbit_task t{by_id} ON t.task_id = c.child_id"


def _children(
    tx: Tx, namespace_id: str, wanted: TaskFilter, plan: _Plan, *, limit: int, before: str | None
) -> tuple[list[str], str | None]:
    """Returns the IDs of a parent's matching children, newest first, and the ID to continue before.

    With results, the page ends as soon as their size reaches `CHILD_RESULTS_BYTES_MAX`.
    """
    parent = wanted.parent_task_id  # an ID or a reference
    newest, newest_params = newest_task_query(namespace_id, parent)
    of_parent = (f"c.parent_id = COALESCE(({newest}), %s)", [*newest_params, parent])
    family: list[Query] = [of_parent]
    if before is not None:
        family.append(("c.child_id < %s", [before]))
    if wanted.tag is not None:
        family.append(has_tag(wanted.tag))
    where, params = _where([*plan.scan, *plan.rest, *family])
    size = f"COALESCE({tx.dialect.byte_length('t.result')}, 0)" if wanted.with_results else "0"
    rows = tx.rows(
        f"SELECT c.child_id, {size} FROM {children_sql(tx)} WHERE {where} ORDER BY c.child_id DESC LIMIT {limit + 1}",
        params,
    )
    found = []
    bytes_left = CHILD_RESULTS_BYTES_MAX
    for child_id, result_bytes in rows[:limit]:
        found.append(child_id)
        bytes_left -= result_bytes
        if bytes_left <= 0:
            break
    next_before = found[-1] if len(rows) > len(found) else None
    return found, next_before


def _in_sequence(
    tx: Tx, sequence: str, tag: str | None, plan: _Plan, *, limit: int, after: str | None
) -> tuple[list[str], str | None]:
    """Returns the IDs of a sequence's matching tasks, head first, and the position to continue after."""
    task_conditions = [*plan.scan, *plan.rest]
    if tag is not None:
        task_conditions.append(has_tag(tag))
    matches, values = _where(task_conditions)
    conditions: list[Query] = [
        ("p.sequence_id = %s", [sequence]),
        (f"(SELECT CASE WHEN {matches} THEN 1 END FROM orbit_task t WHERE t.task_id = p.task_id) = 1", values),
    ]
    if after is not None:
        conditions.append(("p.position > %s", [int(after)]))
    where, params = _where(conditions)
    places = f"orbit_sequence_place p{tx.dialect.force_index('place_in_sequence')}"
    sql = f"SELECT p.task_id, p.position FROM {places} WHERE {where} ORDER BY p.position LIMIT {limit + 1}"
    rows = tx.rows(sql, params)
    next_after = str(rows[limit - 1][1]) if len(rows) > limit else None
    return [task_id for task_id, _ in rows[:limit]], next_after


def _search(
    tx: Tx, plan: _Plan, order: _Order, *, start: str | None, count: int, is_scoped: bool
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
    tx: Tx, source: str | Sequence[Query], scan: list[Query], order: _Order, size: int, *, is_scoped: bool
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


def _has_at_most(tx: Tx, plan: _Plan, rows_max: int) -> bool:
    """Returns whether the plan's `index` matches at most so many rows."""
    where, params = _where(plan.indexed)
    rows = f"SELECT 1 FROM orbit_task t{tx.dialect.force_index(plan.index)} WHERE {where} LIMIT {rows_max + 1}"
    return bool(tx.rows(f"SELECT COUNT(*) FROM ({rows}) few", params)[0][0] <= rows_max)


def _ids(
    tx: Tx, source: str | Sequence[Query], conditions: list[Query], order: _Order, count: int, *, offset: int = 0
) -> list[str]:
    """Returns ids in order, from an index of the tasks or from a tag's seeks.

    Without the index hint, the optimizers scan a whole namespace for a short range.
    """
    if isinstance(source, str):
        where, params = _where(conditions)
        sql = f"SELECT t.task_id FROM orbit_task t{tx.dialect.force_index(source)} WHERE {where}"
        rows = tx.rows(f"{sql} ORDER BY t.task_id {order.keyword} LIMIT {count} OFFSET {offset}", params)
    else:
        rows = tx.rows(*ids_query(source, conditions, order.keyword, count, offset=offset))
    return [task_id for (task_id,) in rows]


def _plan(principal: Principal, wanted: TaskFilter) -> _Plan | None:
    """Returns the query plan for a filter, or None if nothing can match.

    Only one `index` can be used. A resource key replaces the choice of a fairness key, which replaces that of the queue
    and state. The replaced conditions stay in `rest`.
    """
    namespace_id = principal.namespace_id
    plan = _Plan(scan=[("t.namespace_id = %s", [namespace_id])])
    if wanted.queue_id is not None:
        plan.indexed.append(("t.queue_id = %s", [wanted.queue_id]))
    elif principal.queue_scope is not None:
        if not principal.queue_scope:
            return None
        plan.indexed.append(_in_condition("t.queue_id", sorted(principal.queue_scope)))
    only_unknown = set(wanted.states) == {TaskState.UNKNOWN}
    # The column `attention` is DEAD or UNKNOWN for those tasks, and has a small index of its own.
    if wanted.dead or only_unknown:
        plan.scan_index = "task_needing_attention"
    if wanted.dead:
        plan.scan.append(("t.attention = 'DEAD'", []))
    elif wanted.dead is False:
        plan.rest.append(("(t.attention IS NULL OR t.attention <> 'DEAD')", []))
    if only_unknown:
        plan.scan.append(("t.attention = 'UNKNOWN'", []))
    elif wanted.states:
        if not plan.indexed:
            plan.indexed.append(_in_any_queue(namespace_id, wanted.states))
        plan.indexed.append(_in_condition("t.state", [state.value for state in wanted.states]))
    plan.rest += plan.indexed
    if wanted.priority is not None:
        plan.rest.append(("t.priority = %s", [wanted.priority]))
    if wanted.handler is not None:
        handlers = Handler.objects.filter(namespace_id=namespace_id, handler=wanted.handler)
        if not handlers:
            return None
        plan.handler_refs = [handler.pk for handler in handlers]
        plan.rest.append(_in_condition("t.handler_ref", plan.handler_refs))
    if wanted.fairness_key is not None:
        # The index is sorted by queue, then state, then key. So the query lists the queues and the states, which lets
        # the database seek the key in each combination.
        states = [state.value for state in wanted.states or TaskState]
        queue_ids = _queues_with_key(principal, wanted, states)
        if not queue_ids:
            return None
        of_key = ("t.fairness_key = %s", [wanted.fairness_key])
        plan.index = "task_of_fairness_key"
        plan.indexed = [_in_condition("t.queue_id", queue_ids), _in_condition("t.state", states), of_key]
        plan.rest += plan.indexed
    if wanted.resource_key is not None:
        key = ResourceKey.objects.filter(namespace_id=namespace_id, resource_key=wanted.resource_key).first()
        if key is None:
            return None
        plan.index, plan.indexed = "task_waiting_for_resource", [("t.resource_ref = %s", [key.pk])]
        plan.rest += plan.indexed
    # Ids begin with the acceptance time. The id range narrows the scan, and the column gives the exact bound.
    if wanted.created_from is not None:
        plan.id_range.append((">=", ids.id_floor(max(0, wanted.created_from))))
        plan.rest.append(("t.created_at >= %s", [wanted.created_from]))
    if wanted.created_to is not None:
        slack = wanted.created_to + 2 * US_PER_SECOND  # IDs issued in quick succession can be a second ahead
        plan.id_range.append(("<", ids.id_floor(max(0, slack))))
        plan.rest.append(("t.created_at < %s", [wanted.created_to]))
    plan.scan += [(f"t.task_id {comparison} %s", [bound]) for comparison, bound in plan.id_range]
    return plan


def _in_any_queue(namespace_id: str, states: Sequence[TaskState]) -> Query:
    """Returns the condition on the queue that lets an index seek each of the states."""
    queues_sql = "SELECT queue_id FROM orbit_queue WHERE namespace_id = %s"
    with reading() as tx:
        # After a join, MariaDB seeks only one state. For several, it would read all tasks of each queue.
        needs_list = len(states) > 1 and not tx.dialect.has_correlated_ranges
        rows = tx.rows(queues_sql, [namespace_id]) if needs_list else []
    if rows:
        return _in_condition("t.queue_id", [queue_id for (queue_id,) in rows])
    return f"t.queue_id IN ({queues_sql})", [namespace_id]


def _queues_with_key(principal: Principal, wanted: TaskFilter, states: Sequence[str]) -> list[str]:
    """Returns the queues in which the filter's fairness key may have tasks in one of the states."""
    if wanted.queue_id is not None:
        return [wanted.queue_id]
    with reading() as tx:
        index = tx.dialect.force_index("task_of_fairness_key")
        # MariaDB may turn EXISTS into a scan of the whole index. A subquery with LIMIT stays a seek.
        seek = f"SELECT 1 FROM orbit_task{index} WHERE queue_id = q.queue_id AND state = %s AND fairness_key = %s"
        has_task = " OR ".join([f"({seek} LIMIT 1) IS NOT NULL"] * len(states))
        rows = tx.rows(
            f"SELECT q.queue_id FROM orbit_queue q WHERE q.namespace_id = %s AND ({has_task})",
            [principal.namespace_id, *(value for state in states for value in (state, wanted.fairness_key))],
        )
    return [queue_id for (queue_id,) in rows if principal.in_scope(queue_id)]


def _in_condition(column: str, values: Sequence[Any]) -> Query:
    return f"{column} IN ({dialect.placeholders(values)})", values


def _where(conditions: Sequence[Query]) -> Query:
    """Joins the conditions with AND, and their parameters in the same order."""
    return " AND ".join(sql for sql, _ in conditions), [value for _, values in conditions for value in values]
