"""Counts the tasks with one tag by state, in two queries (docs/internals/decisions/indexes.md).

The *tag index* is the table `orbit_task_tag`. Its rows, `g` in SQL, have a task's `final_state`, or else NOT_ENDED. The
first query counts them by that column, which cannot tell the unfinished states apart, nor dead letters from other
failed tasks. So the second query *inspects* those tasks, which is slower and has a lower limit. Each seek is given
by its FROM and WHERE clauses.
"""

from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from tasks_app.contract.tag_index import NOT_ENDED, UNFINISHED_STATES
from tasks_app.databases.dialect import Query
from tasks_app.databases.transactions import Tx, reading
from tasks_app.domain.core.records import tags
from tasks_app.states import FINAL_STATES, Lane, TaskState

# How many rows with one `final_state` are counted, and how many are inspected. The namespaces share each limit equally.
ENTRIES_MAX: Final = 100_000
INSPECTED_MAX: Final = 10_000

_RETRYING: Final = "RETRYING"
_DEAD: Final = "DEAD"
# SQL for the *kind* of the task of row `g`: RETRYING, DEAD, or else the task's state. It is a subquery, because with a
# join, the planner could scan the tasks.
_KIND: Final = (
    f"(SELECT CASE WHEN t.lane = {Lane.BACK_OFF.value} THEN '{_RETRYING}' WHEN t.attention = 'DEAD' THEN '{_DEAD}'"
    " ELSE t.state END FROM orbit_task t WHERE t.task_id = g.task_id)"
)
_STATE_OF_KIND: Final = {_RETRYING: TaskState.SCHEDULED}


class Count(NamedTuple):
    tasks: int
    is_minimum: bool  # Counting stopped at a limit, so there may be more.


@dataclass(frozen=True, slots=True)
class TagCounts:
    total: Count
    retrying: Count
    dead_letters: Count
    by_state: dict[str, Count]

    def in_states(self, states: Collection[str]) -> Count:
        counts = [self.by_state[state] for state in states]
        return Count(sum(count.tasks for count in counts), any(count.is_minimum for count in counts))


def of_tag(namespace_ids: Sequence[str], tag: str) -> TagCounts:
    """Counts the tag's tasks. Pass only the namespaces that have the tag, because they share the limits."""
    shares = max(1, len(namespace_ids))
    entries_max, inspected_max = ENTRIES_MAX // shares, INSPECTED_MAX // shares
    with reading() as tx:
        # One more row shows whether the limit was exceeded.
        index_counts = _count_entries(tx, _seeks_of_all_tasks(namespace_ids, tag), entries_max + 1)
        inspection_counts = _inspect(tx, _seeks_of_failed_and_unfinished(namespace_ids, tag), inspected_max)

    by_final_state: Counter[str] = Counter()
    for final_state, count in index_counts:
        by_final_state[final_state] += min(count, entries_max)
    over_count_limit = {final_state for final_state, count in index_counts if count > entries_max}
    over_inspection_limit = {final_state for final_state, count in index_counts if count > inspected_max}

    by_kind: Counter[str] = Counter()
    in_state = Counter({state.value: by_final_state[state] for state in FINAL_STATES})
    for final_state, kind, count in inspection_counts:
        by_kind[kind] += count
        if final_state == NOT_ENDED:
            in_state[_STATE_OF_KIND.get(kind, kind)] += count

    def is_minimum(state: TaskState) -> bool:
        if state in FINAL_STATES:
            return state in over_count_limit
        return NOT_ENDED in over_inspection_limit

    return TagCounts(
        total=Count(by_final_state.total(), bool(over_count_limit)),
        retrying=Count(by_kind[_RETRYING], NOT_ENDED in over_inspection_limit),
        dead_letters=Count(by_kind[_DEAD], TaskState.FAILED in over_inspection_limit),
        by_state={state: Count(in_state[state], is_minimum(state)) for state in TaskState},
    )


def _seeks_of_all_tasks(namespace_ids: Sequence[str], tag: str) -> list[Query]:
    any_state = any_handler = ()
    return [seek for namespace_id in namespace_ids for seek in tags.seeks(namespace_id, tag, any_state, any_handler)]


def _seeks_of_failed_and_unfinished(namespace_ids: Sequence[str], tag: str) -> list[Query]:
    states = [TaskState.FAILED, *UNFINISHED_STATES]
    any_handler = ()
    return [seek for namespace_id in namespace_ids for seek in tags.seeks(namespace_id, tag, states, any_handler)]


def _count_entries(tx: Tx, seeks: Sequence[Query], limit: int) -> list[tuple[str, int]]:
    return _group_each(tx, seeks, "g.final_state", "final_state", limit)


def _inspect(tx: Tx, seeks: Sequence[Query], limit: int) -> list[tuple[str, str, int]]:
    return _group_each(tx, seeks, f"g.final_state, {_KIND} AS kind", "final_state, kind", limit)


def _group_each(tx: Tx, seeks: Sequence[Query], columns: str, groups: str, limit: int) -> list[Any]:
    if not seeks:
        return []
    selects = [
        f"SELECT {groups}, COUNT(*) FROM (SELECT {columns} FROM {seek} ORDER BY g.task_id LIMIT {limit:d}) part"
        f" GROUP BY {groups}"
        for seek, _values in seeks
    ]
    return tx.rows(tx.dialect.union_all(selects), [value for _seek, values in seeks for value in values])
