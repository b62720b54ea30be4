"""Turns a filter of tasks into SQL conditions."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from tasks_app import ids
from tasks_app.databases import dialect
from tasks_app.databases.dialect import Query
from tasks_app.databases.transactions import reading
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.instants import US_PER_SECOND
from tasks_app.models import Handler, ResourceKey
from tasks_app.states import TaskState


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


@dataclass(slots=True)
class Conditions:
    """The conditions of a filter, grouped by the index that serves them.

    `find_ids` has two ways to find the matches. It can scan `scan_index`, which has the order of the page, and check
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


def conditions_of(principal: Principal, wanted: TaskFilter) -> Conditions | None:
    """Returns the query plan for a filter, or None if nothing can match.

    Only one `index` can be used. A resource key replaces the choice of a fairness key, which replaces that of the queue
    and state. The replaced conditions stay in `rest`.
    """
    namespace_id = principal.namespace_id
    plan = Conditions(scan=[("t.namespace_id = %s", [namespace_id])])
    if wanted.queue_id is not None:
        plan.indexed.append(("t.queue_id = %s", [wanted.queue_id]))
    elif principal.queue_scope is not None:
        if not principal.queue_scope:
            return None
        plan.indexed.append(in_condition("t.queue_id", sorted(principal.queue_scope)))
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
        plan.indexed.append(in_condition("t.state", [state.value for state in wanted.states]))
    plan.rest += plan.indexed
    if wanted.priority is not None:
        plan.rest.append(("t.priority = %s", [wanted.priority]))
    if wanted.handler is not None:
        handlers = Handler.objects.filter(namespace_id=namespace_id, handler=wanted.handler)
        if not handlers:
            return None
        plan.handler_refs = [handler.pk for handler in handlers]
        plan.rest.append(in_condition("t.handler_ref", plan.handler_refs))
    if wanted.fairness_key is not None:
        # The index is sorted by queue, then state, then key. So the query lists the queues and the states, which lets
        # the database seek the key in each combination.
        states = [state.value for state in wanted.states or TaskState]
        queue_ids = _queues_with_fairness_key(principal, wanted, states)
        if not queue_ids:
            return None
        of_key = ("t.fairness_key = %s", [wanted.fairness_key])
        plan.index = "task_of_fairness_key"
        plan.indexed = [in_condition("t.queue_id", queue_ids), in_condition("t.state", states), of_key]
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
        return in_condition("t.queue_id", [queue_id for (queue_id,) in rows])
    return f"t.queue_id IN ({queues_sql})", [namespace_id]


def _queues_with_fairness_key(principal: Principal, wanted: TaskFilter, states: Sequence[str]) -> list[str]:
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


def in_condition(column: str, values: Sequence[Any]) -> Query:
    return f"{column} IN ({dialect.placeholders(values)})", values


def all_of(conditions: Sequence[Query]) -> Query:
    """Joins the conditions with AND, and their parameters in the same order."""
    return " AND ".join(sql for sql, _ in conditions), [value for _, values in conditions for value in values]
