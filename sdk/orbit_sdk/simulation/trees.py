"""Counts a task's children, and cancels it with all its descendants."""

from collections import Counter
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

from orbit_sdk.contract.child_counts import by_outcome
from orbit_sdk.simulation.merges import Calls, shared_task, withdraw
from orbit_sdk.simulation.store import Store, TaskRow
from orbit_sdk.simulation.submissions import Refused
from orbit_sdk.states import ENDS, TaskState


def child_counts(store: Store, task: TaskRow) -> dict[str, int]:
    # A child that was replayed counts as its latest replay.
    children = _inherited(store, task) + _children_and_replays(store, task)
    return by_outcome(Counter(child.state.value for child in children if not child.replayed_as))


def cancel_tree(store: Store, root: TaskRow, request: Mapping[str, Any]) -> TaskRow:
    """Cancel a task and its replays unless they have ended, and in either case their descendants."""
    references = [request["call"]] if "call" in request else request.get("calls", ())
    calls = Calls(references, [request["tag"]] if "tag" in request else request.get("tags", ()))
    if "revision" in request:
        latest = store.with_replays(root.task_id)[-1]
        was_requested = latest.cancel_requested
        store.cancel(root.task_id, request["revision"])
        if not was_requested:  # This request has the mark of a tree from the start.
            store.canceled_trees.add(latest.task_id)
    elif is_spared(store, root, calls):
        return root
    chain = store.with_replays(root.task_id)
    for task in reversed(chain):
        if task.state not in ENDS:
            stop(store, task, is_tree=True)
        cancel_descendants(store, task, is_tree=True, tags=calls.tags)
    latest = chain[-1]
    is_too_late = latest.state in ENDS and latest.state is not TaskState.CANCELED
    if request.get("require_unfinished") and is_too_late and not any(_was_reached(store, task) for task in chain):
        raise Refused("FAILED_PRECONDITION", f"the task is {latest.state}")
    return root


def stop(store: Store, task: TaskRow, *, is_tree: bool) -> None:
    """Cancel an unfinished task. With `is_tree`, the cancel extends to the children that the task has yet to submit."""
    if is_tree and task.task_id not in store.canceled_trees:
        store.canceled_trees.add(task.task_id)
        task.cancel_requested = False  # An earlier request is recorded again, as it now covers more.
    store.stop(task)


def is_spared(store: Store, task: TaskRow, calls: Calls) -> bool:
    """Withdraw the calls that a cancel means, and return whether the task must continue."""
    is_selected_undo = bool(task.document.get("undo")) and any(calls) and not calls.references
    return task.state is not TaskState.CANCELED and (withdraw(store, task, calls) or is_selected_undo)


def _was_reached(store: Store, root: TaskRow) -> bool:
    """Whether a descendant is unfinished or was canceled."""
    left = _children_and_replays(store, root)
    while left:
        task = left.pop()
        if task.state not in ENDS or (task.state is TaskState.CANCELED and task.superseded_by is None):
            return True
        left += _children_and_replays(store, task)
    return False


def cancel_descendants(store: Store, root: TaskRow, *, is_tree: bool, tags: Sequence[str] = ()) -> int:
    """Cancel the unfinished descendants, and return their number.

    With `is_tree`, descendants include the replays of children, and the children that `root` has inherited. A child
    that undoes its parent's work is left out, and so is a debounced task that another call wants.
    """
    children_of = partial(_children_and_replays, store) if is_tree else store.children
    left = children_of(root) + (_inherited(store, root) if is_tree else [])
    if root.superseded_by is not None:
        left.append(root)
    count = 0
    while left:
        task = left.pop(0)
        if task.document.get("undo") and task is not root:
            continue
        if "debounce" in task.document:
            if withdraw(store, task, Calls(tags=tags), own_call=True):
                continue
            task = shared_task(store, task)
        left += children_of(task)
        if task.state not in ENDS:
            stop(store, task, is_tree=is_tree)
            count += 1
    return count


def _inherited(store: Store, task: TaskRow) -> list[TaskRow]:
    # A replay inherits its originals' children if it has kept their steps.
    found: list[TaskRow] = []
    while task.replayed_from and task.first_task_id:
        task = store.tasks[task.replayed_from]
        found += _children_and_replays(store, task)
    return found


def _children_and_replays(store: Store, task: TaskRow) -> list[TaskRow]:
    found: list[TaskRow] = []
    generation = [child for child in store.children(task) if child.replayed_from is None]
    while generation:
        found += generation
        generation = [store.tasks[child.replayed_as] for child in generation if child.replayed_as]
    return found
