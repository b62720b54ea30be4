"""Finds what a task's page says about its cancellation, and about the child that made it fail."""

import json
from typing import NamedTuple

from tasks_app.admin.task_actions.available import is_dead_letter
from tasks_app.admin.tasks.task_children import Children
from tasks_app.admin.tasks.task_summary import task_address
from tasks_app.databases.transactions import reading
from tasks_app.domain.queries.replay_order import first_dead_child
from tasks_app.domain.workflows.descendants import count_unfinished
from tasks_app.models import Event, Task
from tasks_app.states import FINAL_STATES, EventType, TaskState


class Cancellation(NamedTuple):
    reason: str | None
    has_unfinished_children: bool


def cancellation(task: Task, children: Children) -> Cancellation | None:
    is_stopping = task.state not in FINAL_STATES and task.cancel_requested_at is not None
    if task.state != TaskState.CANCELED and not is_stopping:
        return None
    events = Event.objects.filter(task_id=task.task_id, type__in=[EventType.CANCEL_REQUESTED, EventType.CANCELED])
    newest_first = events.order_by("-revision").values_list("data", flat=True)
    reasons = (json.loads(data or "{}").get("reason") for data in newest_first)
    reason = next(filter(None, reasons), None)
    if any(state not in FINAL_STATES for state in children.counts):
        return Cancellation(reason, has_unfinished_children=True)
    # All direct children have finished, but their own descendants may not have.
    return Cancellation(reason, children.total > 0 and count_unfinished(task.task_id).cancelable > 0)


def failed_child_address(task: Task, children: Children) -> str | None:
    """Returns the URL of the failed child to retry before this task, if any.

    A replay can inherit the children of its original, so it is checked even if it has submitted none itself.
    """
    if not is_dead_letter(task) or not (children.total or task.replayed_from):
        return None
    with reading() as tx:
        child_id = first_dead_child(tx, task.task_id)
    return child_id and task_address(child_id)
