"""Builds the queries of `orbit_task_tag`, which has a row for each tag of each task.

A search may want only the few failed tasks among a tag's millions, so the table has copies of each task's final state
and `handler_ref`, its handler's ID. A *seek* reads one range of an index on them, and `ids_query` merges a page from
each seek. In the SQL, `g` is a row of the table, and `t` its task.
"""

from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

Query = tuple[str, Sequence[Any]]  # SQL, or a part of it, and its parameters
Select = Callable[[str, Sequence[Any]], Iterable[Iterable[Any]]]

NOT_ENDED = ""  # the `final_state` of an unfinished task
FINAL_STATES = ("SUCCEEDED", "FAILED", "CANCELED", "EXPIRED")
UNFINISHED_STATES = ("SCHEDULED", "READY", "RESERVED", "RUNNING", "UNKNOWN")

HANDLERS_MAX = 50  # Each handler takes up to five seeks, and SQLite allows 500 in a union.
FEW_TAGGED_MAX = 200  # With no more unfinished tasks than this, a tag's own rows are cheap to read.
FEW_IN_STATE_MAX = 5000  # the most tasks that a search lists by their state, instead of reading the tag's rows

# PostgreSQL has no index hints. So these indexes are partial, with a condition that is always true, and only a query
# that repeats it can use them.
CONDITIONS = {
    "tag_by_state": "length(final_state) <> -1",
    "tag_by_handler": "abs(handler_ref) <> -1",
}
_HINTED = {**CONDITIONS, "task_to_claim": "dispatch_at IS NOT NULL"}
# The planner could still choose another index, so a query also tests `condition OR _SEEMS_EXPENSIVE`. With the wanted
# index, it knows that the condition holds, and drops the test. Any other plan seems to run a costly subquery for each
# row.
_SEEMS_EXPENSIVE = "(SELECT COUNT(*) FROM generate_series(length(g.task_id), 0)) >= 0"


class Wanted(NamedTuple):
    """A search for the tasks with a tag in one namespace. Empty `states` or `handler_refs` mean any."""

    namespace: Query  # an SQL expression for the namespace's ID
    tag: str
    states: Collection[str] = ()
    handler_refs: Collection[int] = ()


@dataclass(frozen=True)
class TagIndex:
    select: Select
    vendor: str
    table_prefix: str = ""

    def seeks(self, wanted: Wanted) -> list[Query]:
        """Return the FROM and WHERE clauses of the seeks. They can find unwanted rows too, so test each row's task."""
        final_states = [state for state in FINAL_STATES if not wanted.states or state in wanted.states]
        wants_only_unfinished = not final_states
        if wants_only_unfinished:
            task_ids = self._few_in_unfinished_states(wanted)
            if task_ids is not None:
                return [self._seek_of_tasks(wanted.tag, task_ids)]
        wants_only_finished = bool(wanted.states) and set(wanted.states).isdisjoint(UNFINISHED_STATES)
        states = final_states if wants_only_finished else [NOT_ENDED, *final_states]
        return [seek for state in states for seek in self._in_final_state(wanted, state)]

    def task_matches(self, condition: Query) -> Query:
        """Turn a condition on the task `t` into one on its row `g`. With a join, the planner could scan the tasks."""
        sql, values = condition
        task = f"{self.table_prefix}orbit_task t WHERE t.task_id = g.task_id"
        return f"(SELECT CASE WHEN {sql} THEN 1 END FROM {task}) IS NOT NULL", values

    def _seek_of_tasks(self, tag: str, task_ids: Sequence[str]) -> Query:
        listed = f"g.task_id IN ({_placeholders(task_ids)})" if task_ids else "1 = 0"
        return f"{self._table('orbit_task_tag', 'PRIMARY')} g.tag = %s AND {listed}", [tag, *task_ids]

    def _in_final_state(self, wanted: Wanted, state: str) -> list[Query]:
        in_state = f" AND g.final_state = '{state}'"
        can_seek_each_handler = 0 < len(wanted.handler_refs) <= HANDLERS_MAX
        if not can_seek_each_handler:
            return [self._seek(wanted, "tag_by_state", in_state)]
        handler_refs = sorted(set(wanted.handler_refs))
        return [self._seek(wanted, "tag_by_handler", f"{in_state} AND g.handler_ref = {ref:d}") for ref in handler_refs]

    def _few_in_unfinished_states(self, wanted: Wanted) -> list[str] | None:
        """Return the IDs of the namespace's tasks in the wanted states, if listing them is cheaper than the seeks.

        A tag's rows do not tell the unfinished states apart, so a seek might read a million ready tasks to find ten
        running ones.
        """
        states = ", ".join(f"'{state}'" for state in UNFINISHED_STATES if state in wanted.states)
        seeks = self._in_final_state(wanted, NOT_ENDED)
        unfinished, values = ids_query(seeks, conditions=[], direction="ASC", limit=1, offset=FEW_TAGGED_MAX)
        has_many_unfinished = bool(self._column(unfinished, values))
        if not has_many_unfinished:
            return None
        namespace, values = wanted.namespace
        queues = f"SELECT queue_id FROM {self.table_prefix}orbit_queue WHERE namespace_id = {namespace}"
        queue_ids = self._column(queues, values)
        # `task_to_claim` indexes tasks by queue and state. In this query alone, `g` is a task.
        tasks = f"{self._table('orbit_task', 'task_to_claim')} g.queue_id IN ({_placeholders(queue_ids)})"
        sql = f"SELECT g.task_id FROM {tasks} AND g.state IN ({states}) LIMIT {FEW_IN_STATE_MAX + 1}"
        task_ids = self._column(sql, queue_ids)
        return task_ids if len(task_ids) <= FEW_IN_STATE_MAX else None

    def _seek(self, wanted: Wanted, index: str, more: str = "") -> Query:
        namespace, values = wanted.namespace
        rows = self._table("orbit_task_tag", index)
        return f"{rows} g.namespace_id = {namespace} AND g.tag = %s{more}", [*values, wanted.tag]

    def _table(self, name: str, index: str) -> str:
        """Return the table with its index hint, and an open WHERE clause to which the caller appends a condition."""
        table = f"{self.table_prefix}{name} g"
        if self.vendor == "mysql":
            return f"{table} FORCE INDEX ({index}) WHERE"
        if self.vendor == "postgresql" and index in _HINTED:
            return f"{table} WHERE {_HINTED[index]} AND ({_HINTED[index]} OR {_SEEMS_EXPENSIVE}) AND"
        return f"{table} WHERE"

    def _column(self, sql: str, values: Sequence[Any]) -> list[str]:
        return [value for (value,) in self.select(sql, values)]


def ids_query(
    seeks: Sequence[Query], conditions: Sequence[Query], direction: str, limit: int | None, *, offset: int = 0
) -> Query:
    """Return the query for one page of task IDs from all the seeks, in the `direction` ASC or DESC.

    Each seek is filtered by `conditions` and limited separately, so that it reads only the start of its range.
    """
    where = "".join(f" AND {sql}" for sql, _ in conditions)
    condition_values = [value for _, values in conditions for value in values]
    seek_limit = page = ""
    if limit is not None:
        seek_limit = f" ORDER BY g.task_id {direction} LIMIT {offset + limit:d}"
        page = f" LIMIT {limit:d} OFFSET {offset:d}"

    parts = []
    parameters = []
    for seek, seek_values in seeks:
        parts.append(f"SELECT task_id FROM (SELECT g.task_id FROM {seek}{where}{seek_limit}) part")
        parameters += [*seek_values, *condition_values]
    return f"{' UNION ALL '.join(parts)} ORDER BY task_id {direction}{page}", parameters


def _placeholders(values: Collection[object]) -> str:
    return ", ".join(["%s"] * len(values))


def shared_tasks_sql(namespace_id: str, table_prefix: str = "") -> str:
    """Return SQL for the unfinished tasks into which a call with the tag was merged.

    A debounced or unique task has the tags of only one call, so `orbit_task_tag` can miss it. `namespace_id` is SQL,
    whose parameters precede the tag.
    """
    return (
        f"SELECT DISTINCT t.task_id, t.parent_task_id FROM {table_prefix}orbit_merged_call c"
        f" JOIN {table_prefix}orbit_merge m ON m.merge_id = c.merge_id"
        f" JOIN {table_prefix}orbit_task t ON t.task_id = m.task_id"
        f" WHERE c.namespace_id = {namespace_id} AND c.tag = %s AND NOT c.is_withdrawn AND t.finished_at IS NULL"
    )
