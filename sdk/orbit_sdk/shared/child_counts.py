"""Counts a task's children by outcome, for the server and for a project that reads Orbit's tables."""

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from typing import Any

_IDS_PER_QUERY = 500
Select = Callable[[str, Sequence[str]], Iterable[Iterable[Any]]]


def with_continued_originals(select: Select, task_id: str, *, table_prefix: str = "") -> list[str]:
    """Return the task's ID, and those of the originals whose steps, and therefore children, it has inherited."""
    # No attempt of a replay has recorded the steps that were copied to it.
    copied = f"SELECT 1 FROM {table_prefix}orbit_step s WHERE s.task_id = %s AND s.attempt = 0 AND s.state = 'DONE'"
    original = f"SELECT replayed_from FROM {table_prefix}orbit_task WHERE task_id = %s AND replayed_from IS NOT NULL"
    task_ids = [task_id]
    while found := [one for (one,) in select(f"{original} AND EXISTS ({copied})", [task_ids[-1]] * 2)]:
        task_ids += found
    return task_ids


def count_children(select: Select, task_id: str, *, table_prefix: str = "") -> dict[str, int]:
    """Count the direct children, each in the state of its latest replay. `select` runs a query with its parameters.

    A replay is linked to the parent only if that was unfinished, so replays are found through their originals.
    """
    columns, tasks = "t.state, t.replayed_as, COUNT(*)", f"{table_prefix}orbit_task t"
    # The left join makes the planner start from the parent's links.
    children = f"{table_prefix}orbit_child c LEFT JOIN {tasks} ON t.task_id = c.child_id"
    values = with_continued_originals(select, task_id, table_prefix=table_prefix)
    source = f"{children} WHERE c.parent_id IN ({', '.join(['%s'] * len(values))}) AND t.replayed_from IS NULL"
    states: Counter[str] = Counter()
    replays: list[str] = []
    while values:
        for state, replayed_as, count in select(f"SELECT {columns} FROM {source} GROUP BY 1, 2", values):
            if replayed_as is not None:
                replays.append(replayed_as)
            elif state is not None:  # Otherwise the child was pruned.
                states[state] += int(count)
        values, replays = replays[:_IDS_PER_QUERY], replays[_IDS_PER_QUERY:]
        source = f"{tasks} WHERE t.task_id IN ({', '.join(['%s'] * len(values))})"
    return by_outcome(states)


def by_outcome(states: Counter[str]) -> dict[str, int]:
    total, succeeded = states.total(), states["SUCCEEDED"]
    failed = states["FAILED"] + states["CANCELED"] + states["EXPIRED"]
    return {"total": total, "succeeded": succeeded, "failed": failed, "unfinished": total - succeeded - failed}
