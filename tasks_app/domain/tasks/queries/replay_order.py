"""Orders a bulk replay. A replayed parent reads the outcomes of its children, so they must be replayed before it."""

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Final, TypeVar

from tasks_app.databases import dialect
from tasks_app.databases.index_hints import with_ids
from tasks_app.databases.transactions import Tx
from tasks_app.domain.tasks.queries.reads import children_sql
from tasks_app.models import Task
from tasks_app.states import TaskState

IDS_PER_QUERY: Final = 500

T = TypeVar("T")


def children_first(tx: Tx, task_ids: Sequence[str]) -> list[str]:
    """The tasks in their order, each preceded by its descendants that did not succeed, or by their latest replays."""
    children: dict[str, list[str]] = {}
    level = set(task_ids)
    while level:
        for batch in in_batches(sorted(level)):
            children |= _unsuccessful_children(tx, batch)
        level = {child for parent in level for child in children[parent]} - children.keys()
    return _depth_first(task_ids, children)


def first_dead_child(tx: Tx, task_id: str) -> str | None:
    """Returns the oldest child, or replay of a child, that is a dead letter and should be replayed before the task."""
    for batch in in_batches(_unsuccessful_children(tx, [task_id])[task_id]):
        rows = with_ids(Task, batch).values_list("task_id", "state", "dismissed_at")
        if dead := [child for child, state, dismissed_at in rows if state == TaskState.FAILED and not dismissed_at]:
            return str(min(dead))
    return None


def in_batches(items: Sequence[T], size: int = IDS_PER_QUERY) -> Iterator[Sequence[T]]:
    return (items[start : start + size] for start in range(0, len(items), size))


def _unsuccessful_children(tx: Tx, task_ids: Sequence[str]) -> dict[str, list[str]]:
    """A replay keeps the children of the tasks that it replays."""
    originals = chains(task_ids, "replayed_from")
    submitted: dict[str, list[str]] = defaultdict(list)
    for batch in in_batches(sorted({one for chain in originals.values() for one in chain})):
        for parent_id, child_id in tx.rows(
            f"SELECT c.parent_id, c.child_id FROM {children_sql(tx)}"
            f" WHERE c.parent_id IN ({dialect.placeholders(batch)}) AND t.state <> 'SUCCEEDED'",
            list(batch),
        ):
            submitted[parent_id].append(child_id)
    replays = chains([child for children in submitted.values() for child in children], "replayed_as")
    return {
        task_id: sorted({replays[child][-1] for original in chain for child in submitted[original]})
        for task_id, chain in originals.items()
    }


def chains(task_ids: Collection[str], column: str) -> dict[str, list[str]]:
    """For each task, itself and the tasks that are reached by following `column`."""
    found = {task_id: [task_id] for task_id in task_ids}
    growing = list(found.values())
    while growing:
        links: dict[str, str] = {}
        for batch in in_batches([chain[-1] for chain in growing]):
            links.update(with_ids(Task, batch).values_list("task_id", column))
        growing = [chain for chain in growing if links.get(chain[-1])]
        for chain in growing:
            chain.append(links[chain[-1]])
    return found


def _depth_first(task_ids: Sequence[str], children: Mapping[str, Sequence[str]]) -> list[str]:
    """This is not recursive, because tasks that publish their successors form a family of any depth."""
    ordered: dict[str, None] = {}
    unvisited, stack = dict(children), list(reversed(task_ids))
    while stack:
        if own := unvisited.pop(stack[-1], None):
            stack += reversed(own)
        else:
            ordered[stack.pop()] = None
    return list(ordered)
