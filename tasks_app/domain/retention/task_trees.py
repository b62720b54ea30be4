"""Keeps a tree of tasks usable while retention deletes parts of it (docs/internals/decisions/history.md).

A project has stored the ID of a tree's top, so the top stays while any descendant is live. The tasks below it are
deleted as usual. Their descendants are then linked to the nearest remaining ancestor, so that a cancel still finds
them, and their outcomes are added to their parents' counts. A job that continues forever therefore keeps only its top.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence
from typing import Any, Final, NamedTuple

from django.db.models import F

from tasks_app.contract.child_counts import by_outcome
from tasks_app.databases import dialect
from tasks_app.databases.index_hints import with_ids
from tasks_app.databases.transactions import Tx
from tasks_app.domain.queries.replay_order import chains, in_batches
from tasks_app.domain.queries.tree_links import Ancestor, ancestors_of, tasks_below
from tasks_app.models import Descendant, PrunedChildren, Task

_HAS_LINKS: Final = (
    "(SELECT g.parent_id FROM orbit_child g WHERE g.parent_id = t.task_id LIMIT 1) IS NOT NULL"
    " OR (SELECT g.ancestor_id FROM orbit_descendant g WHERE g.ancestor_id = t.task_id LIMIT 1) IS NOT NULL"
)


class ExpiredTask(NamedTuple):
    """The fields' names must match the task's columns."""

    task_id: str
    state: str
    tags: str | None
    parent_task_id: str | None
    replayed_from: str | None
    replayed_as: str | None


def tops_of_live_trees(tx: Tx, task_ids: Collection[str], is_live: str, params: Sequence[Any]) -> set[str]:
    """Returns the tasks that have no ancestor, and a descendant `t` that meets the SQL condition `is_live`."""
    with_links = _matching(tx, task_ids, _HAS_LINKS, ())
    top_by_task = {task_id: task_id for task_id in with_links - ancestors_of(tx, with_links).keys()}
    matters = f"{is_live} OR t.replayed_as IS NOT NULL OR {_HAS_LINKS}"  # This leaves out the expired leaves.
    live_tops: set[str] = set()
    while top_by_task:
        rows = tasks_below(tx, top_by_task, "t.task_id, t.replayed_as", where=matters, params=params)
        generation = {task_id: top_by_task[upper_id] for upper_id, _, task_id, _ in rows}
        replayed = [task_id for _, _, task_id, replayed_as in rows if replayed_as is not None]
        for task_id, replay_ids in chains(replayed, "replayed_as").items():
            generation |= dict.fromkeys(replay_ids, generation[task_id])
        live_tops.update(generation[task_id] for task_id in _matching(tx, generation, is_live, params))
        top_by_task = {task_id: top_id for task_id, top_id in generation.items() if top_id not in live_tops}
    return live_tops


def _matching(tx: Tx, task_ids: Collection[str], condition: str, params: Sequence[Any]) -> set[str]:
    found: set[str] = set()
    for batch in in_batches(sorted(task_ids)):
        rows = tx.rows(
            f"SELECT t.task_id FROM orbit_task t{tx.dialect.force_primary_key()}"
            f" WHERE t.task_id IN ({dialect.placeholders(batch)}) AND ({condition})",
            [*batch, *params],
        )
        found.update(task_id for (task_id,) in rows)
    return found


def detach(tx: Tx, tasks: Sequence[ExpiredTask]) -> list[ExpiredTask]:
    """Takes the tasks out of their trees, and returns those that the transaction must now delete.

    It leaves out a task whose ancestor another transaction has locked, because that one may be deleting the ancestor.
    """
    nearest = ancestors_of(tx, [task.task_id for task in tasks if task.parent_task_id or task.replayed_from])
    remaining = _remaining_ancestors(nearest, deleted_ids={task.task_id for task in tasks})
    if not remaining:
        return list(tasks)
    ended_ids = {ancestor.task_id for ancestor in remaining.values() if ancestor.has_ended}
    lockable = with_ids(Task, ended_ids).select_for_update(skip_locked=True)
    busy_ids = ended_ids - set(lockable.values_list("pk", flat=True))
    postponed = {task_id for task_id, ancestor in remaining.items() if ancestor.task_id in busy_ids}
    detached = [task for task in tasks if task.task_id not in postponed]

    ancestors = {task_id: ancestor for task_id, ancestor in remaining.items() if task_id not in postponed}
    _link_descendants(tx, ancestors)
    _count_for_parents(detached, ancestors)
    return detached


def _remaining_ancestors(nearest: Mapping[str, Ancestor], deleted_ids: Collection[str]) -> dict[str, Ancestor]:
    remaining = {}
    for task_id in nearest:
        ancestor: Ancestor | None = nearest[task_id]
        while ancestor is not None and ancestor.task_id in deleted_ids:
            ancestor = nearest.get(ancestor.task_id)
        if ancestor is not None:
            remaining[task_id] = ancestor if ancestor == nearest[task_id] else ancestor._replace(is_parent=False)
    return remaining


def _link_descendants(tx: Tx, ancestors: Mapping[str, Ancestor]) -> None:
    # A cancel needs no link to a succeeded task without descendants, because that task cannot be replayed.
    rows = tasks_below(tx, ancestors, "t.task_id", where=f"t.state <> 'SUCCEEDED' OR {_HAS_LINKS}")
    links = [
        Descendant(task_id=task_id, ancestor_id=ancestors[upper_id].task_id)
        for upper_id, _, task_id in rows
        if task_id not in ancestors
    ]
    for batch in in_batches(links):
        with_ids(Descendant, [link.task_id for link in batch]).delete()
        Descendant.objects.bulk_create(batch)


def _count_for_parents(tasks: Sequence[ExpiredTask], ancestors: Mapping[str, Ancestor]) -> None:
    states_by_parent: dict[str, Counter[str]] = defaultdict(Counter)
    for task in tasks:
        ancestor = ancestors.get(task.task_id)
        if ancestor is not None and ancestor.is_parent and task.replayed_as is None:  # A replay counts in its place.
            states_by_parent[ancestor.task_id][task.state] += 1
    for parent_id, states in states_by_parent.items():
        outcomes = by_outcome(states)
        succeeded, failed = outcomes["succeeded"], outcomes["failed"]
        stored = PrunedChildren.objects.filter(pk=parent_id)
        if not stored.update(succeeded=F("succeeded") + succeeded, failed=F("failed") + failed):
            PrunedChildren.objects.create(parent_id=parent_id, succeeded=succeeded, failed=failed)
