"""Tells UNKNOWN tasks that workers are resolving from those that need an operator."""

from django.db.models import Exists, F, OuterRef, Q

from tasks_app.databases.transactions import Tx, database_now_us
from tasks_app.instants import US_PER_SECOND
from tasks_app.limits import INQUIRY_OVERDUE_SECONDS
from tasks_app.models import Inquiry, Task
from tasks_app.states import InquiryKind


def needs_person(now_us: int) -> Q:
    """Matches the tasks that have no inquiry, or one that Orbit gave up or no worker takes."""
    # An inquiry that was given up has no `due_at`. One that no worker takes has a `due_at` that is long past.
    active = Inquiry.objects.filter(pk=OuterRef("pk"), due_at__gt=now_us - INQUIRY_OVERDUE_SECONDS * US_PER_SECOND)
    return Q(~Exists(active))


def is_being_checked(task_id: str) -> bool:
    return Task.objects.filter(~needs_person(database_now_us()), pk=task_id).exists()


def start_waiting_for_workers(tx: Tx) -> None:
    """Makes the untouched inquiries about restored tasks due from now, so that they do not count as overdue.

    Between a recovery and the first start, no worker could take them.
    """
    # Asking a worker moves `due_at`, so an inquiry is untouched while that still equals `opened_at`.
    waiting = Inquiry.objects.filter(kind=InquiryKind.RESTORED, due_at__lte=tx.now_us, due_at=F("opened_at"))
    waiting.update(due_at=tx.now_us)
