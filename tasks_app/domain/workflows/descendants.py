"""Counts a task's children and its unfinished descendants, for the API and the admin site.

A tree can be of any size, so the count of descendants stops after `EXAMINED_MAX` tasks or `QUERIES_MAX` queries.
"""

from collections import Counter
from typing import Final, NamedTuple

from tasks_app.contract.child_counts import count_children
from tasks_app.databases import dialect
from tasks_app.databases.transactions import reading
from tasks_app.domain.cancels.cancellation import CANCELABLE
from tasks_app.domain.queries import reads
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.states import TaskState

EXAMINED_MAX: Final = 2_000
QUERIES_MAX: Final = 100
_PARENTS_PER_QUERY: Final = 500


class Unfinished(NamedTuple):
    cancelable: int
    unknown: int  # These stay unfinished after a cancel, until they are reconciled.
    is_complete: bool


def child_counts(principal: Principal, task_id: str) -> dict[str, int]:
    reads.get(principal, task_id)
    with reading() as tx:
        return count_children(tx.rows, task_id)


def count_unfinished(task_id: str) -> Unfinished:
    """Counts children, their children and so on, including those below a finished task."""
    states: Counter[str] = Counter()
    parents, queries = [task_id], 0
    canceled_unknown = 0  # Another cancel would not change these.
    with reading() as tx:
        while parents and queries < QUERIES_MAX and states.total() <= EXAMINED_MAX:
            batch, parents = parents[:_PARENTS_PER_QUERY], parents[_PARENTS_PER_QUERY:]
            # Each row is (state, child, count, cancel requests). `child` is the ID of a child that has children of its
            # own, and is NULL for all others, which are therefore counted together by state.
            # The left join also counts links to pruned tasks. They use up the LIMIT, so without them the total would
            # not show that the query was cut short.
            rows = tx.rows(
                "SELECT t.state, (SELECT g.parent_id FROM orbit_child g WHERE g.parent_id = c.child_id LIMIT 1),"
                " COUNT(*), COUNT(t.cancel_requested_at)"
                f" FROM (SELECT child_id FROM orbit_child WHERE parent_id IN ({dialect.placeholders(batch)})"
                " ORDER BY parent_id DESC, child_id DESC LIMIT %s) c"
                " LEFT JOIN orbit_task t ON t.task_id = c.child_id GROUP BY 1, 2",
                [*batch, EXAMINED_MAX + 1 - states.total()],
            )
            queries += 1
            for state, child_with_children, count, requests in rows:
                if state == TaskState.UNKNOWN:
                    canceled_unknown += int(requests)
                states[state] += int(count)
                if child_with_children is not None:
                    parents.append(child_with_children)
    is_complete = not parents and states.total() <= EXAMINED_MAX
    cancelable = sum(states[state.value] for state in CANCELABLE) - canceled_unknown
    return Unfinished(cancelable, states[TaskState.UNKNOWN.value], is_complete)
