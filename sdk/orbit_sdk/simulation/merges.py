"""Decides whether a debounced or unique task is still wanted after some calls were canceled.

A call is known by the ID of the task that it created, or by its reference if it has joined a unique task.
"""

from collections.abc import Collection, Sequence
from typing import NamedTuple

from orbit_sdk.simulation.store import Store, TaskRow


class Calls(NamedTuple):
    """The calls of a task that a cancel means. If it names none, it means the task itself."""

    references: Sequence[str] = ()
    tags: Sequence[str] = ()
    parent_id: str | None = None


def shared_task(store: Store, task: TaskRow) -> TaskRow:
    while task.superseded_by is not None:
        task = store.tasks[task.superseded_by]
    return task


def calls_of(store: Store, task: TaskRow) -> dict[str, Collection[str]]:
    """Return the tags of each call that shares the task, whether or not it was withdrawn."""
    replaced = {other.task_id: other.tags for other in store.tasks.values() if shared_task(store, other) is task}
    return {**replaced, **store.joined_calls.get(task.task_id, {})}


def withdraw(store: Store, task: TaskRow, calls: Calls, *, own_call: bool = False) -> bool:
    """Withdraw calls, and return whether others still want the work of the task."""
    shared = shared_task(store, task)
    joined = store.joined_calls.get(task.task_id, {})
    means_task = not any(calls) or not joined.keys() >= set(calls.references)
    if means_task and not own_call:
        return False
    tags_by_call = calls_of(store, shared)
    for call_id, tags in tags_by_call.items():
        is_child = calls.parent_id is not None and call_id not in joined
        is_meant = call_id in calls.references or not set(tags).isdisjoint(calls.tags)
        if is_meant or (is_child and store.tasks[call_id].parent_task_id == calls.parent_id):
            store.withdrawn_calls.add(call_id)
    if own_call:
        store.withdrawn_calls.add(task.task_id)
    return len(tags_by_call) > 1 and not store.withdrawn_calls.issuperset(tags_by_call)
