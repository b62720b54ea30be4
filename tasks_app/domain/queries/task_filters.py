"""Turns a filter of tasks into SQL conditions on the task `t`, and chooses the indexes that can serve them."""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

from tasks_app import ids
from tasks_app.databases import dialect
from tasks_app.databases.dialect import Query
from tasks_app.databases.transactions import reading
from tasks_app.domain.core.records.stopped import IS_STOPPED_SQL
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.models import Handler, ResourceKey
from tasks_app.states import TaskState


@dataclass(frozen=True, slots=True)
class TaskFilter:
    queue_id: str | None = None
    states: Sequence[TaskState] = ()
    handler: str | None = None
    priority: int | None = None
    resource_key: str | None = None
    created_from: int | None = None
    created_to: int | None = None
    dead: bool | None = None
    parent_task_id: str | None = None
    with_results: bool = False  # only with `parent_task_id`
    fairness_key: str | None = None
    tag: str | None = None
    in_sequence: str | None = None  # only for `task_lists.page`, which then has the order of the sequence
    stopped: bool | None = None


class IndexRange(NamedTuple):
    index_name: str
    conditions: list[Query]


@dataclass(slots=True)
class Conditions:
    """A filter as SQL. A task matches if it is in `ordered_range` and meets `checked_per_task`.

    No index serves every filter in the order of task IDs. For a queue's READY tasks, for example, `ordered_range` is
    the whole namespace, and `selective_range` has only those tasks, but in another order.
    """

    ordered_range: IndexRange
    checked_per_task: list[Query] = field(default_factory=list)
    selective_range: IndexRange | None = None
    # A search by tag needs these two separately, because the tag's index has the same columns.
    handler_refs: Sequence[int] = ()
    id_bounds: list[tuple[str, str]] = field(default_factory=list)

    def select_by(self, index: str, conditions: list[Query]) -> None:
        """Adds conditions, and makes their index the selective range in place of any earlier one."""
        self.selective_range = IndexRange(index, conditions)
        self.checked_per_task += conditions

    def id_conditions(self, column: str) -> list[Query]:
        return [(f"{column} {operator} %s", [task_id]) for operator, task_id in self.id_bounds]

    def combined(self) -> list[Query]:
        return [*self.ordered_range.conditions, *self.checked_per_task]


def conditions_of(principal: Principal, wanted: TaskFilter) -> Conditions | None:
    """Returns None if no task can match. The caller must add the conditions for the tag, parent and sequence."""
    may_use_no_queue = principal.queue_scope is not None and not principal.queue_scope
    if wanted.queue_id is None and may_use_no_queue:
        return None
    namespace_id = principal.namespace_id
    conditions = Conditions(_ordered_range(namespace_id, wanted))
    if wanted.dead is False:
        conditions.checked_per_task.append(("(t.attention IS NULL OR t.attention <> 'DEAD')", []))
    if wanted.stopped is not None:
        conditions.checked_per_task.append((IS_STOPPED_SQL if wanted.stopped else f"NOT {IS_STOPPED_SQL}", []))
    if wanted.stopped and not wanted.states:  # The index of states then narrows the search.
        wanted = replace(wanted, states=[TaskState.CANCELED])

    in_queue_and_state = _queue_and_state_conditions(principal, wanted)
    if in_queue_and_state:
        conditions.select_by("task_in_state", in_queue_and_state)

    if wanted.priority is not None:
        conditions.checked_per_task.append(("t.priority = %s", [wanted.priority]))

    if wanted.handler is not None:
        handlers = Handler.objects.filter(namespace_id=namespace_id, handler=wanted.handler)
        if not handlers:
            return None
        conditions.handler_refs = [handler.pk for handler in handlers]
        conditions.checked_per_task.append(_in_condition("t.handler_ref", conditions.handler_refs))

    if wanted.fairness_key is not None:
        with_fairness_key = _fairness_key_conditions(principal, wanted)
        if with_fairness_key is None:
            return None
        conditions.select_by("task_of_fairness_key", with_fairness_key)

    if wanted.resource_key is not None:
        key = ResourceKey.objects.filter(namespace_id=namespace_id, resource_key=wanted.resource_key).first()
        if key is None:
            return None
        conditions.select_by("task_waiting_for_resource", [("t.resource_ref = %s", [key.pk])])

    _add_creation_times(conditions, wanted)
    return conditions


def _ordered_range(namespace_id: str, wanted: TaskFilter) -> IndexRange:
    """Returns the namespace's tasks, or only its dead letters or UNKNOWN tasks, which have a small index."""
    in_namespace: Query = ("t.namespace_id = %s", [namespace_id])
    needing_attention: list[Query] = []
    if wanted.dead:
        needing_attention.append(("t.attention = 'DEAD'", []))
    if _wants_only_unknown(wanted):
        needing_attention.append(("t.attention = 'UNKNOWN'", []))
    index = "task_needing_attention" if needing_attention else "task_in_namespace"
    return IndexRange(index, [in_namespace, *needing_attention])


def _wants_only_unknown(wanted: TaskFilter) -> bool:
    return set(wanted.states) == {TaskState.UNKNOWN}


def _queue_and_state_conditions(principal: Principal, wanted: TaskFilter) -> list[Query]:
    conditions: list[Query] = []
    if wanted.queue_id is not None:
        conditions.append(("t.queue_id = %s", [wanted.queue_id]))
    elif principal.queue_scope is not None:
        conditions.append(_in_condition("t.queue_id", sorted(principal.queue_scope)))
    if wanted.states and not _wants_only_unknown(wanted):  # `_ordered_range` selects those by `attention`.
        if not conditions:
            conditions.append(_in_any_queue(principal.namespace_id, wanted.states))
        conditions.append(_in_condition("t.state", [state.value for state in wanted.states]))
    return conditions


def _in_any_queue(namespace_id: str, states: Sequence[TaskState]) -> Query:
    """Returns a condition that names all queues of the namespace, so that the index can seek the states in each."""
    queues_sql = "SELECT queue_id FROM orbit_queue WHERE namespace_id = %s"
    with reading() as tx:
        # With a subquery for the queues, MariaDB can seek only one state. For several, it would read all tasks of each
        # queue, so it is given the queues' IDs instead.
        needs_list = len(states) > 1 and not tx.dialect.has_correlated_ranges
        rows = tx.rows(queues_sql, [namespace_id]) if needs_list else []
    if rows:
        return _in_condition("t.queue_id", [queue_id for (queue_id,) in rows])
    return f"t.queue_id IN ({queues_sql})", [namespace_id]


def _fairness_key_conditions(principal: Principal, wanted: TaskFilter) -> list[Query] | None:
    """Lists the queues and states, which precede the key in the index. Returns None if no queue has such a task."""
    states = [state.value for state in wanted.states or TaskState]
    queue_ids = _queues_with_fairness_key(principal, wanted, states)
    if not queue_ids:
        return None
    has_key = ("t.fairness_key = %s", [wanted.fairness_key])
    return [_in_condition("t.queue_id", queue_ids), _in_condition("t.state", states), has_key]


def _queues_with_fairness_key(principal: Principal, wanted: TaskFilter, states: Sequence[str]) -> list[str]:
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


def _add_creation_times(conditions: Conditions, wanted: TaskFilter) -> None:
    # An ID begins with its creation time, so bounds on the IDs shorten the range that is read.
    if wanted.created_from is not None:
        conditions.id_bounds.append((">=", ids.id_floor(max(0, wanted.created_from))))
        conditions.checked_per_task.append(("t.created_at >= %s", [wanted.created_from]))
    if wanted.created_to is not None:
        conditions.id_bounds.append(("<", ids.id_floor(max(0, wanted.created_to + ids.LEAD_US))))
        conditions.checked_per_task.append(("t.created_at < %s", [wanted.created_to]))
    conditions.ordered_range.conditions.extend(conditions.id_conditions("t.task_id"))


def _in_condition(column: str, values: Sequence[Any]) -> Query:
    return f"{column} IN ({dialect.placeholders(values)})", values


def all_of(conditions: Sequence[Query]) -> Query:
    return " AND ".join(sql for sql, _ in conditions), [value for _, values in conditions for value in values]
