"""Decides which expired child tasks retention must keep, because a replay of their workflow would read them.

A workflow is a task that has recorded steps or signals.
"""

from collections.abc import Sequence

from tasks_app.databases.index_hints import with_ids
from tasks_app.domain.queries.replay_order import chains
from tasks_app.domain.workflows.inheritance import NEVER_STARTED
from tasks_app.models import Child, Task
from tasks_app.states import Steps, TaskState


def deletable_among(expired: Sequence[str], parents: dict[str, str]) -> list[str]:
    """An unsuccessful workflow keeps its children, because its replay would read them.

    Any other unsuccessful parent keeps those that never started, because its replay would submit them again.
    """
    if not parents:
        return list(expired)
    unsuccessful = with_ids(Task, set(parents.values())).exclude(state=TaskState.SUCCEEDED)
    steps_by_parent = dict(unsuccessful.values_list("pk", "steps"))
    never_started: set[str] = set()
    if Steps.NONE in steps_by_parent.values():
        never_started.update(with_ids(Task, expired).filter(NEVER_STARTED).values_list("pk", flat=True))
    deletable = []
    for task_id in sorted(expired):  # A parent's ID is before those of its children.
        parent_steps = steps_by_parent.get(parents.get(task_id, ""))
        is_needed = parent_steps is not None and (parent_steps != Steps.NONE or task_id in never_started)
        if not is_needed:
            deletable.append(task_id)
            steps_by_parent.pop(task_id, None)  # If this task is itself a parent, its children can go with it.
    return deletable


def parents_of_replays(task_ids: Sequence[str]) -> dict[str, str]:
    """If the parent had ended before a child's replay, no `Child` row links the two, so this uses the original's."""
    first_originals = {}
    for task_id, chain in chains(task_ids, "replayed_from").items():
        if len(chain) > 1:
            first_originals[task_id] = chain[-1]
    parents = dict(Child.objects.filter(child_id__in=first_originals.values()).values_list("child_id", "parent_id"))
    return {task_id: parents[original] for task_id, original in first_originals.items() if original in parents}
