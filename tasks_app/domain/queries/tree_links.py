"""Follows the links of a tree of tasks, also across replays and deleted tasks, and orders a bulk replay.

`orbit_child` links a task to its parent. If that parent was deleted, `orbit_descendant` links the task to its nearest
remaining ancestor.

A replayed parent reads the outcomes of its children, so a bulk replay must replay them before it.
"""

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

from tasks_app.databases import dialect
from tasks_app.databases.index_hints import with_ids
from tasks_app.databases.transactions import Tx
from tasks_app.domain.queries.reads import children_sql
from tasks_app.models import Task
from tasks_app.states import TaskState

IDS_PER_QUERY: Final = 500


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


def children_first(tx: Tx, task_ids: Sequence[str]) -> list[str]:
    """Returns the tasks in their order, each preceded by its descendants that did not succeed.

    A descendant that has been replayed is represented by its latest replay.
    """
    children: dict[str, list[str]] = {}
    level = set(task_ids)
    while level:
        for batch in in_batches(sorted(level)):
            children |= _unsuccessful_children(tx, batch)
        level = {child for parent in level for child in children[parent]} - children.keys()
    return _depth_first(task_ids, children)


def first_dead_child(tx: Tx, task_id: str) -> str | None:
    """Returns the oldest child, or replay of a child, that is a dead letter."""
    for batch in in_batches(_unsuccessful_children(tx, [task_id])[task_id]):
        rows = with_ids(Task, batch).values_list("task_id", "state", "dismissed_at")
        dead = [child for child, state, dismissed_at in rows if state == TaskState.FAILED and not dismissed_at]
        if dead:
            return str(min(dead))
    return None


def in_batches[T](items: Sequence[T], size: int = IDS_PER_QUERY) -> Iterator[Sequence[T]]:
    return (items[start : start + size] for start in range(0, len(items), size))


def _unsuccessful_children(tx: Tx, task_ids: Sequence[str]) -> dict[str, list[str]]:
    """Maps each task to its own and its originals' children that did not succeed, each as its latest replay."""
    originals = chains(task_ids, "replayed_from")
    children_by_parent: dict[str, list[str]] = defaultdict(list)
    parent_ids = {parent_id for chain in originals.values() for parent_id in chain}
    for batch in in_batches(sorted(parent_ids)):
        for parent_id, child_id in tx.rows(
            f"SELECT c.parent_id, c.child_id FROM {children_sql(tx)}"
            f" WHERE c.parent_id IN ({dialect.placeholders(batch)}) AND t.state <> 'SUCCEEDED'",
            list(batch),
        ):
            children_by_parent[parent_id].append(child_id)
    replays = chains([child for children in children_by_parent.values() for child in children], "replayed_as")
    return {
        task_id: sorted({replays[child][-1] for original in chain for child in children_by_parent[original]})
        for task_id, chain in originals.items()
    }


def chains(task_ids: Collection[str], column: str) -> dict[str, list[str]]:
    """Lists each task, and then those reached by following `column` repeatedly."""
    chain_by_task = {task_id: [task_id] for task_id in task_ids}
    growing = list(chain_by_task.values())
    while growing:
        links: dict[str, str] = {}
        for batch in in_batches([chain[-1] for chain in growing]):
            links.update(with_ids(Task, batch).values_list("task_id", column))
        growing = [chain for chain in growing if links.get(chain[-1])]
        for chain in growing:
            chain.append(links[chain[-1]])
    return chain_by_task


def _depth_first(task_ids: Sequence[str], children: Mapping[str, Sequence[str]]) -> list[str]:
    """This is not recursive, because a family of tasks can have any depth."""
    ordered: dict[str, None] = {}
    unvisited = dict(children)
    stack = list(reversed(task_ids))
    while stack:
        own_children = unvisited.pop(stack[-1], None)
        if own_children:
            stack += reversed(own_children)
        else:
            ordered[stack.pop()] = None
    return list(ordered)
