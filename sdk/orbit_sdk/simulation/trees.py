"""Counts a task's children, and cancels it with all its descendants, in the in-memory Orbit."""

from collections import Counter
from functools import partial

from orbit_sdk.shared.child_counts import by_outcome
from orbit_sdk.simulation.store import Store, TaskRow
from orbit_sdk.simulation.submissions import Refused
from orbit_sdk.states import ENDS, TaskState


def child_counts(store: Store, task: TaskRow) -> dict[str, int]:
    children = _inherited(store, task) + _children_and_replays(store, task)
    return by_outcome(Counter(one.state.value for one in children if not one.replayed_as))


def cancel_tree(store: Store, root: TaskRow) -> TaskRow:
    if root.state is TaskState.UNKNOWN:
        raise Refused("FAILED_PRECONDITION", f"the task is {root.state}")
    if root.state not in ENDS:
        store.stop(root)
    cancel_descendants(store, root, is_tree=True)
    return root


def cancel_descendants(store: Store, root: TaskRow, *, is_tree: bool) -> int:
    """Cancel the unfinished descendants except UNKNOWN ones, with `is_tree` also replays. Return their number."""
    children_of = partial(_children_and_replays, store) if is_tree else store.children
    left = children_of(root) + (_inherited(store, root) if is_tree else [])
    count = 0
    while left:
        task = left.pop(0)
        left += children_of(task)
        if task.state not in ENDS and task.state is not TaskState.UNKNOWN:
            store.stop(task)
            count += 1
    return count


def _inherited(store: Store, task: TaskRow) -> list[TaskRow]:
    found: list[TaskRow] = []
    while task.replayed_from and task.inherits_children:
        task = store.tasks[task.replayed_from]
        found += _children_and_replays(store, task)
    return found


def _children_and_replays(store: Store, task: TaskRow) -> list[TaskRow]:
    found = [child for child in store.children(task) if child.replayed_from is None]
    latest = found
    while latest := [store.tasks[one.replayed_as] for one in latest if one.replayed_as]:
        found += latest
    return found
