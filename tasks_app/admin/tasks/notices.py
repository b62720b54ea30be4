"""Builds the notices on a task's page: about its cancellation, the child that made it fail, and its inquiry."""

import json
from datetime import datetime
from typing import NamedTuple

from django.utils.translation import gettext

from tasks_app.admin.task_actions.available import is_dead_letter
from tasks_app.admin.tasks.task_summary import task_address
from tasks_app.admin.tasks.task_tabs import Children
from tasks_app.databases.transactions import reading
from tasks_app.domain.inquiries.status import is_being_checked
from tasks_app.domain.queries.replay_order import first_dead_child
from tasks_app.domain.workflows.children import count_unfinished
from tasks_app.models import Event, Inquiry, Task
from tasks_app.states import FINAL_STATES, EventType, Finding, InquiryKind, TaskState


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


class InquiryNotice(NamedTuple):
    is_active: bool  # workers are being asked, so no operator needs to act yet
    status: str
    answer: str | None
    answered_at: datetime | None
    error: str | None


def inquiry_notice(task_id: str, *, may_read: bool) -> InquiryNotice | None:
    # An inquiry without `due_at` is over. It is still shown if it left the outcome to an operator, except after a
    # restore.
    current = Inquiry.objects.exclude(due_at=None, asked_at=None).exclude(due_at=None, kind=InquiryKind.RESTORED)
    inquiry = current.filter(pk=task_id).first()
    if inquiry is None:
        return None
    is_active = is_being_checked(task_id)
    if is_active:
        status = gettext("Orbit is asking a worker whether the work was done. No action is needed yet.")
    elif inquiry.due_at is None:
        status = gettext("Orbit has stopped checking this task and will not restart it automatically.")
    else:
        status = gettext(
            "No worker is available to check the outcome. Start a worker for this task, or choose Resolve."
        )
    answer = None
    if inquiry.finding == Finding.UNDECIDED:
        answer = gettext("The worker could not tell.")
    elif inquiry.finding == Finding.NOT_DONE:  # With `due_at`, Orbit will ask again.
        answer = gettext("Not done, but the request could still arrive.") if inquiry.due_at else gettext("Not done.")
    return InquiryNotice(is_active, status, answer, inquiry.answered_at, inquiry.message if may_read else None)
