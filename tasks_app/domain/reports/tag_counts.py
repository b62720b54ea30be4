"""Counts the tasks with one tag by state, in two queries (docs/internals/decisions/site-at-a-million.md).

The tag's index entries have the final states, so they alone give the total and the counts of ended tasks. To tell the
unfinished states apart, and dead letters from other failed tasks, each task must be *inspected*: its row is read. That
is slower, so it has a lower limit.
"""

from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from tasks_app.databases.dialect import Query
from tasks_app.databases.transactions import Tx, reading
from tasks_app.domain.tasks.records import tags
from tasks_app.shared.tag_index import NOT_ENDED
from tasks_app.states import FINAL_STATES, Lane, TaskState

# Each limit applies to each value of `final_state`. The namespaces that have the tag share it equally.
ENTRIES_MAX: Final = 100_000
INSPECTED_MAX: Final = 10_000

_RETRYING: Final = "RETRYING"
_DEAD: Final = "DEAD"
# The state of the entry's task, or one of the two narrower kinds above. With a join, the planner could scan the tasks.
_KIND: Final = (
    f"(SELECT CASE WHEN t.lane = {Lane.BACK_OFF.value} THEN '{_RETRYING}' WHEN t.attention = 'DEAD' THEN '{_DEAD}'"
    " ELSE t.state END FROM orbit_task t WHERE t.task_id = g.task_id)"
)
_STATE_OF_KIND: Final = {_RETRYING: TaskState.SCHEDULED, _DEAD: TaskState.FAILED}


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
    """Counts the tag's tasks in these namespaces. Pass only those that have the tag, because they share the limits."""
    shares = max(1, len(namespace_ids))
    entries_max, inspected_max = ENTRIES_MAX // shares, INSPECTED_MAX // shares
    with reading() as tx:
        counted = _count_entries(tx, _seeks(namespace_ids, tag, states=()), entries_max + 1)
        # The entries that may belong to a failed task are those of failed tasks, and all without a final state.
        inspected = _inspect(tx, _seeks(namespace_ids, tag, states=[TaskState.FAILED]), inspected_max)

    entries: Counter[str] = Counter()
    for final_state, count in counted:
        entries[final_state] += min(count, entries_max)
    partly_counted = {final_state for final_state, count in counted if count > entries_max}
    partly_inspected = {final_state for final_state, count in counted if count > inspected_max}

    kinds: Counter[str] = Counter()
    in_state = Counter({state.value: entries[state] for state in FINAL_STATES})
    for final_state, kind, count in inspected:
        kinds[kind] += count
        if final_state == NOT_ENDED:  # The task may have ended all the same, on a server that does not record that.
            in_state[_STATE_OF_KIND.get(kind, kind)] += count

    def is_minimum(state: TaskState) -> bool:
        return state in partly_counted if state in FINAL_STATES else NOT_ENDED in partly_inspected

    return TagCounts(
        total=Count(entries.total(), bool(partly_counted)),
        retrying=Count(kinds[_RETRYING], NOT_ENDED in partly_inspected),
        dead_letters=Count(kinds[_DEAD], TaskState.FAILED in partly_inspected),
        by_state={state: Count(in_state[state], is_minimum(state)) for state in TaskState},
    )


def _seeks(namespace_ids: Sequence[str], tag: str, *, states: Collection[str]) -> list[Query]:
    return [seek for namespace_id in namespace_ids for seek in tags.seeks(namespace_id, tag, states, ())]


def _count_entries(tx: Tx, seeks: Sequence[Query], limit: int) -> list[tuple[str, int]]:
    """Returns the `final_state` and the number of entries of each seek that finds any."""
    return _group_each(tx, seeks, "g.final_state", "final_state", limit)


def _inspect(tx: Tx, seeks: Sequence[Query], limit: int) -> list[tuple[str, str, int]]:
    """Groups the oldest entries of each seek by their `final_state` and the kind of their task, and counts them."""
    return _group_each(tx, seeks, f"g.final_state, {_KIND} AS kind", "final_state, kind", limit)


def _group_each(tx: Tx, seeks: Sequence[Query], columns: str, groups: str, limit: int) -> list[Any]:
    """Selects `columns` of the first entries of each seek, and counts each seek's rows by `groups`, in one query."""
    if not seeks:
        return []
    selects = [
        f"SELECT {groups}, COUNT(*) FROM (SELECT {columns} FROM {seek} ORDER BY g.task_id LIMIT {limit:d}) part"
        f" GROUP BY {groups}"
        for seek, _values in seeks
    ]
    return tx.rows(tx.dialect.union_all(selects), [value for _seek, values in seeks for value in values])
