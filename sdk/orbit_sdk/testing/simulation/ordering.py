"""Keeps the tasks of a sequence in order, and those that share a unique key or a debounce key apart.

A task's `place` is its rank in its sequence. While it waits behind the head, `due_at_turn` keeps the time at which it
would otherwise be due. At other times that is None. `tasks` is always in the order of creation.
"""

from collections.abc import Collection, Mapping
from datetime import datetime
from typing import Any

from orbit_sdk.states import ENDS, TaskState
from orbit_sdk.testing.simulation.rows import TaskRow
from orbit_sdk.testing.simulation.submissions import debounce_group_of, invalid, unique_scope_of

NOT_STARTED = (TaskState.SCHEDULED, TaskState.READY, TaskState.RESERVED)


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
    """Refuse a task that has the sequence key of an unfinished ancestor."""
    ancestor = task
    while task.sequence_key is not None and ancestor.parent_task_id is not None:
        ancestor = tasks[ancestor.parent_task_id]
        if ancestor.state in ENDS:
            return
        if ancestor.sequence_key == task.sequence_key:
            others = "its parent and other unfinished ancestors"
            raise invalid("sequence_key", f"must differ from that of {others}, which would wait for it forever")


def holder_of_key(tasks: Collection[TaskRow], document: dict[str, Any], *, may_borrow: bool) -> TaskRow | None:
    """Return the newest waiting or running task that has the document's unique key, unless it is being canceled.

    `may_borrow` ignores the tasks that wait in a sequence. It is for the replay of a task that halts its sequence: if
    the replay joined one of those, neither would ever run. Such a replay *borrows* the unique key from them. It is
    itself the holder only if there is no other.
    """
    active = [task for task in _with_unique_key(tasks, document) if task.state in (*NOT_STARTED, TaskState.RUNNING)]
    holders = [task for task in active if not task.cancel_requested and (not may_borrow or task.due_at_turn is None)]
    borrowers = [task for task in holders if task.replayed_from is not None and "sequence_key" in task.document]
    holders = [task for task in holders if task not in borrowers] or borrowers
    return holders[-1] if holders else None


def follows_stopping_task(tasks: Collection[TaskRow], task: TaskRow) -> bool:
    """Whether `task` must wait for a canceled one with its unique key to stop."""
    others = _with_unique_key(tasks, task.document)
    return any(other.state is TaskState.RUNNING and other.cancel_requested for other in others)


def replaced_by(tasks: Collection[TaskRow], submission: dict[str, Any]) -> TaskRow | None:
    group = _with_debounce_key(tasks, submission)
    return next((task for task in group if task.state in NOT_STARTED and not task.attempts), None)


def waits_for_other_run(tasks: Collection[TaskRow], task: TaskRow) -> bool:
    """Whether another task with the same unique or debounce key has started, and must end before this one starts."""
    others = _with_unique_key(tasks, task.document)
    if not task.attempts:
        others += _with_debounce_key(tasks, task.document)
    is_newer = False  # whether `other` was created after `task`
    for other in others:
        if other is task:
            is_newer = True
        # An UNKNOWN task counts as running while its reconcile function has yet to decide.
        elif other.state is TaskState.RUNNING or other.is_asked_about:
            return True
        # A task that waits for its next attempt goes before one that has never started. Of two that have started, the
        # newer goes first. A child does not wait for its parent, which may be waiting for it.
        elif other.state in NOT_STARTED and other.attempts and other.task_id != task.parent_task_id:
            if is_newer or not task.attempts:
                return True
    return False


def pass_unknown_tasks(tasks: Collection[TaskRow], starting: TaskRow) -> None:
    """Note that a debounced task starts after the UNKNOWN ones with its key, which must then not run again."""
    for task in _with_debounce_key(tasks, starting.document):
        if task.state is TaskState.UNKNOWN and task.superseded_by is None and not starting.attempts:
            task.superseded_by = starting.task_id


def _with_unique_key(tasks: Collection[TaskRow], document: dict[str, Any]) -> list[TaskRow]:
    scope = unique_scope_of(document)
    return [] if scope is None else [task for task in tasks if unique_scope_of(task.document) == scope]


def _with_debounce_key(tasks: Collection[TaskRow], document: dict[str, Any]) -> list[TaskRow]:
    group = debounce_group_of(document)
    return [] if group is None else [task for task in tasks if debounce_group_of(task.document) == group]
