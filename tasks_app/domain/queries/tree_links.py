"""Follows the links of a tree of tasks, also across the tasks that retention has deleted.

`orbit_child` links a task to its parent. If that parent was deleted, `orbit_descendant` links the task to its nearest
remaining ancestor.
"""

from collections.abc import Collection
from typing import Any, NamedTuple

from tasks_app.databases import dialect
from tasks_app.databases.transactions import Tx
from tasks_app.domain.queries.reads import children_sql
from tasks_app.domain.queries.replay_order import chains, in_batches


class Ancestor(NamedTuple):
    task_id: str
    is_parent: bool
    has_ended: bool


def tasks_below(
    tx: Tx, task_ids: Collection[str], columns: str, *, where: str = "1 = 1", params: Collection[Any] = ()
) -> list[Any]:
    """Returns the tasks `t` that are linked directly below these, if they match `where`.

    Each row has the ID of the task above, whether the task undoes its parent's work, and then the `columns`.
    """
    by_ancestor, by_id = tx.dialect.force_index("descendant_of_ancestor"), tx.dialect.force_primary_key()
    descendants = f"orbit_descendant d{by_ancestor} JOIN orbit_task t{by_id} ON t.task_id = d.task_id"
    rows: list[Any] = []
    for batch in in_batches(list(task_ids)):
        listed = f"IN ({dialect.placeholders(batch)}) AND ({where})"
        rows += tx.rows(
            f"SELECT c.parent_id, c.is_undo, {columns} FROM {children_sql(tx)} WHERE c.parent_id {listed}"
            f" UNION ALL SELECT d.ancestor_id, NULL, {columns} FROM {descendants} WHERE d.ancestor_id {listed}",
            [*batch, *params] * 2,
        )
    return rows


def ancestors_of(tx: Tx, task_ids: Collection[str]) -> dict[str, Ancestor]:
    """Returns the nearest ancestor of each task that has one. A replay has the place of its first original."""
    first_originals = {task_id: chain[-1] for task_id, chain in chains(task_ids, "replayed_from").items()}
    by_id = tx.dialect.force_primary_key()
    found: dict[str, Ancestor] = {}
    for batch in in_batches(sorted(set(first_originals.values()))):
        listed = f"IN ({dialect.placeholders(batch)})"
        rows = tx.rows(
            f"SELECT c.child_id, t.task_id, 1, t.finished_at FROM orbit_child c{by_id}"
            f" JOIN orbit_task t{by_id} ON t.task_id = c.parent_id WHERE c.child_id {listed}"
            f" UNION ALL SELECT d.task_id, t.task_id, 0, t.finished_at FROM orbit_descendant d{by_id}"
            f" JOIN orbit_task t{by_id} ON t.task_id = d.ancestor_id WHERE d.task_id {listed}",
            [*batch, *batch],
        )
        for task_id, ancestor_id, is_parent, finished_at in rows:
            found[task_id] = Ancestor(ancestor_id, bool(is_parent), has_ended=finished_at is not None)
    return {task_id: found[original] for task_id, original in first_originals.items() if original in found}
