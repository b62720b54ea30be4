"""Tells UNKNOWN tasks that workers are resolving from those that need an operator."""

from django.db.models import Exists, OuterRef, Q

from tasks_app.databases.transactions import database_now_us
from tasks_app.instants import US_PER_SECOND
from tasks_app.limits import INQUIRY_OVERDUE_SECONDS
from tasks_app.models import Inquiry, Task
from tasks_app.states import InquiryKind


def needs_person(now_us: int) -> Q:
    """A filter for UNKNOWN tasks: there is no inquiry, Orbit has given up, or no worker takes it."""
    active = Inquiry.objects.filter(pk=OuterRef("pk"), due_at__gt=now_us - INQUIRY_OVERDUE_SECONDS * US_PER_SECOND)
    return Q(~Exists(active.exclude(kind=InquiryKind.RESTORED)))


def is_being_checked(task_id: str) -> bool:
    return Task.objects.filter(~needs_person(database_now_us()), pk=task_id).exists()
