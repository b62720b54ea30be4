"""Counts a task's children, and cancels it with all its descendants, in the in-memory Orbit."""

from collections import Counter
from functools import partial

from orbit_sdk.shared.child_counts import by_outcome
from orbit_sdk.simulation.store import Store, TaskRow
from orbit_sdk.states import ENDS


def child_counts(store: Store, task: TaskRow) -> dict[str, int]:
    """Count the task's children by outcome. A child that was replayed counts as its latest replay."""
    children = _inherited(store, task) + _children_and_replays(store, task)
    return by_outcome(Counter(child.state.value for child in children if not child.replayed_as))


def cancel_tree(store: Store, root: TaskRow) -> TaskRow:
    """Cancel a task and its replays unless they have ended, and in either case their descendants."""
    for task in reversed(store.with_replays(root.task_id)):
        if task.state not in ENDS:
            store.stop(task)
        cancel_descendants(store, task, is_tree=True)
    return root


def cancel_descendants(store: Store, root: TaskRow, *, is_tree: bool) -> int:
    """Cancel the unfinished descendants, and return their number.

    With `is_tree`, descendants include the replays of children, and the children that `root` has inherited as a replay.
    """
    children_of = partial(_children_and_replays, store) if is_tree else store.children
    left = children_of(root) + (_inherited(store, root) if is_tree else [])
    count = 0
    while left:
        task = left.pop(0)
        left += children_of(task)
        if task.state not in ENDS:
            store.stop(task)
            count += 1
    return count


def _inherited(store: Store, task: TaskRow) -> list[TaskRow]:
    """Return the children of a replay's originals. A replay inherits them if it has kept its original's steps."""
    found: list[TaskRow] = []
    while task.replayed_from and task.first_task_id:
        task = store.tasks[task.replayed_from]
        found += _children_and_replays(store, task)
    return found


def _children_and_replays(store: Store, task: TaskRow) -> list[TaskRow]:
    """Return the task's children, followed by their replays and the replays of those."""
    found: list[TaskRow] = []
    generation = [child for child in store.children(task) if child.replayed_from is None]
    while generation:
        found += generation
        generation = [store.tasks[child.replayed_as] for child in generation if child.replayed_as]
    return found
