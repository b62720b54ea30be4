"""Keeps the tasks of a sequence in order."""

from collections.abc import Mapping
from datetime import datetime
from typing import TYPE_CHECKING

from orbit_sdk.simulation.submissions import invalid
from orbit_sdk.states import ENDS, TaskState

if TYPE_CHECKING:
    from orbit_sdk.simulation.rows import TaskRow


def heads(tasks: Mapping[str, TaskRow]) -> dict[str | None, TaskRow]:
    return {key: members[0] for key, members in in_order(tasks).items()}


def in_order(tasks: Mapping[str, TaskRow]) -> dict[str | None, list[TaskRow]]:
    placed = (task for task in tasks.values() if task.place and (task.state not in ENDS or halts(task)))
    tasks_by_key: dict[str | None, list[TaskRow]] = {}
    for task in sorted(placed, key=lambda task: task.place):
        tasks_by_key.setdefault(task.sequence_key, []).append(task)
    return tasks_by_key


def halts(task: TaskRow) -> bool:
    is_dead = task.state is TaskState.FAILED and task.replayed_as is None and not task.dismissed
    return is_dead and task.sequence_key is not None and task.sequence_on_failure is None


def wake_heads(tasks: Mapping[str, TaskRow], now: datetime) -> None:
    """Give each new head its own start time back."""
    for head in heads(tasks).values():
        if head.due_at_turn is not None:
            head.available_at, head.due_at_turn = max(now, head.due_at_turn), None


def waiting_for_ancestors(tasks: Mapping[str, TaskRow], parent_id: str | None, queue_id: str) -> int:
    """Count the tasks that wait in the sequences of a parent and of its ancestors.

    They do not count toward `max_unfinished` for a child, or the ancestor for which they wait could never finish.
    """
    keys = set()
    ancestor = tasks.get(parent_id or "")
    # A FAILED ancestor counts too, because it can still halt its sequence.
    while ancestor is not None and (ancestor.state not in ENDS or ancestor.state is TaskState.FAILED):
        keys.add(ancestor.sequence_key)
        ancestor = tasks.get(ancestor.parent_task_id or "")
    if not keys - {None}:
        return 0
    waiting = (task for task in tasks.values() if task.due_at_turn is not None and task.state not in ENDS)
    return sum(task.queue_id == queue_id and task.sequence_key in keys for task in waiting)


def check_ancestors(tasks: Mapping[str, TaskRow], task: TaskRow) -> None:
    """Refuse a task in the sequence of an unfinished ancestor, because each could wait for the other."""
    ancestor = task
    while task.sequence_key is not None and ancestor.parent_task_id is not None:
        ancestor = tasks[ancestor.parent_task_id]
        if ancestor.state in ENDS:
            return
        if ancestor.sequence_key == task.sequence_key:
            others = "its parent and other unfinished ancestors"
            raise invalid("sequence_key", f"must differ from that of {others}, which would wait for it forever")
