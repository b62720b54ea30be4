"""Counts a task's children by outcome, for the server and for a project that reads Orbit's tables."""

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from typing import Any

_IDS_PER_QUERY = 500
Select = Callable[[str, Sequence[str]], Iterable[Iterable[Any]]]


def with_continued_originals(select: Select, task_id: str, *, table_prefix: str = "") -> list[str]:
    """Return the task's ID, followed by those of the originals whose children count as its own.

    Unless it starts over, a replay does not submit its original's children again.
    """
    # Release 1.10.0 stored no `first_task_id`. Its replay continues the original if it has a copied step, which has
    # attempt 0.
    copied = f"SELECT 1 FROM {table_prefix}orbit_step s WHERE s.task_id = %s AND s.attempt = 0 AND s.state = 'DONE'"
    original = f"SELECT replayed_from FROM {table_prefix}orbit_task WHERE task_id = %s AND replayed_from IS NOT NULL"
    task_ids = [task_id]
    while True:
        rows = select(f"{original} AND (first_task_id IS NOT NULL OR EXISTS ({copied}))", [task_ids[-1]] * 2)
        original_ids = [original_id for (original_id,) in rows]
        if not original_ids:
            return task_ids
        task_ids += original_ids


def count_children(select: Select, task_id: str, *, table_prefix: str = "") -> dict[str, int]:
    """Count the direct children, each in the state of its latest replay.

    A child's replay is in `orbit_child` only if the parent was still unfinished. So those links are ignored, and every
    replay is found through its original.
    """
    columns = "t.state, t.replayed_as, COUNT(*)"
    tasks = f"{table_prefix}orbit_task t"
    # The left join makes the planner start from the parent's links.
    children = f"{table_prefix}orbit_child c LEFT JOIN {tasks} ON t.task_id = c.child_id"
    parent_ids = with_continued_originals(select, task_id, table_prefix=table_prefix)
    states: Counter[str] = Counter()

    def count_tasks(source: str, ids: Sequence[str]) -> list[str]:
        replay_ids = []
        for state, replayed_as, count in select(f"SELECT {columns} FROM {source} GROUP BY 1, 2", ids):
            if replayed_as is not None:
                replay_ids.append(replayed_as)
            elif state is not None:  # Otherwise the child was pruned.
                states[state] += int(count)
        return replay_ids

    of_parents = f"c.parent_id IN ({', '.join(['%s'] * len(parent_ids))})"
    unread_replays = count_tasks(f"{children} WHERE {of_parents} AND t.replayed_from IS NULL", parent_ids)
    while unread_replays:
        batch, unread_replays = unread_replays[:_IDS_PER_QUERY], unread_replays[_IDS_PER_QUERY:]
        # A replay may have been replayed too.
        unread_replays += count_tasks(f"{tasks} WHERE t.task_id IN ({', '.join(['%s'] * len(batch))})", batch)
    pruned = f"SELECT succeeded, failed FROM {table_prefix}orbit_pruned_children c WHERE {of_parents}"
    for succeeded, failed in select(pruned, parent_ids):
        states.update(SUCCEEDED=int(succeeded), FAILED=int(failed))
    return by_outcome(states)


def by_outcome(states: Counter[str]) -> dict[str, int]:
    total, succeeded = states.total(), states["SUCCEEDED"]
    failed = states["FAILED"] + states["CANCELED"] + states["EXPIRED"]
    return {"total": total, "succeeded": succeeded, "failed": failed, "unfinished": total - succeeded - failed}
