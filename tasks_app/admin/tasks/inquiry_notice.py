"""Builds the notice on an UNKNOWN task's page that says whether a worker is checking the outcome."""

from datetime import datetime
from typing import NamedTuple

from django.utils.translation import gettext as _

from tasks_app.domain.inquiries.status import is_being_checked
from tasks_app.models import Inquiry
from tasks_app.states import Finding, InquiryKind


class InquiryNotice(NamedTuple):
    is_active: bool  # workers are being asked, so no operator needs to act yet
    status: str
    answer: str | None
    answered_at: datetime | None
    error: str | None


def inquiry_notice(task_id: str, *, may_read: bool) -> InquiryNotice | None:
    # An inquiry without `due_at` is over. It is still shown if Orbit has asked and left the outcome to an operator,
    # unless it followed a restore from a backup.
    current = Inquiry.objects.exclude(due_at=None, asked_at=None).exclude(due_at=None, kind=InquiryKind.RESTORED)
    inquiry = current.filter(pk=task_id).first()
    if inquiry is None:
        return None
    is_active = is_being_checked(task_id)
    if is_active:
        status = _("Orbit is asking a worker whether the work was done. No action is needed yet.")
    elif inquiry.due_at is None:
        status = _("Orbit has stopped checking this task and will not restart it automatically.")
    else:
        status = _("No worker is available to check the outcome. Start a worker for this task, or choose Resolve.")
    answer = None
    if inquiry.finding == Finding.UNDECIDED:
        answer = _("The worker could not tell.")
    elif inquiry.finding == Finding.NOT_DONE:  # With `due_at`, Orbit will ask again.
        answer = _("Not done, but the request could still arrive.") if inquiry.due_at else _("Not done.")
    return InquiryNotice(is_active, status, answer, inquiry.answered_at, inquiry.message if may_read else None)
