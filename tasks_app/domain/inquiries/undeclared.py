"""Closes the inquiries about restored tasks whose handlers have neither a reconcile function nor completion records.

No worker can answer these. The backup does not say which handlers they are, so a server finds out from the workers that
connect to it.
"""

from collections.abc import Iterable
from functools import partial
from itertools import chain, islice
from typing import Final

from django.db.models import QuerySet

from tasks_app.databases.index_hints import using_index
from tasks_app.databases.transactions import Tx, run_idempotent_transaction
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.core.reconciliation import Decision, Source, Verdict, decide
from tasks_app.domain.core.records.rows import lock
from tasks_app.domain.inquiries.asking import close_if_decided
from tasks_app.models import Inquiry
from tasks_app.rules.inquiries import Subject
from tasks_app.states import InquiryKind, TaskState

BATCH_TASKS: Final = 100
_REASON: Final = "The handler is not atomic, so there is no completion record to look for."


def close_some(subjects: Iterable[Subject]) -> None:
    """Closes up to `BATCH_TASKS` inquiries about restored tasks of these queues and handlers.

    A task whose final state was deferred until the inquiry gets that state. Any other is left to an operator.
    """
    task_ids = chain.from_iterable(_task_ids(subject) for subject in subjects)
    for task_id in islice(task_ids, BATCH_TASKS):
        run_idempotent_transaction(partial(_close, task_id=task_id))


def _open_inquiries() -> QuerySet[Inquiry]:
    return Inquiry.objects.filter(kind=InquiryKind.RESTORED, due_at__isnull=False)


def _task_ids(subject: Subject) -> list[str]:
    found = using_index(
        _open_inquiries().filter(queue_id=subject.queue_id, handler_ref=subject.handler_ref), "inquiry_to_ask"
    )
    return run_idempotent_transaction(lambda tx: list(found.values_list("pk", flat=True)[:BATCH_TASKS]))


def _close(tx: Tx, *, task_id: str) -> None:
    row = lock(tx, [task_id], skip_locked=True).get(task_id)
    inquiry = _open_inquiries().filter(pk=task_id).first()
    if row is None or inquiry is None or close_if_decided(tx, inquiry):
        return
    if inquiry.ending is None:
        # With `asked_at` but no `due_at`, the inquiry counts as given up at this time.
        Inquiry.objects.filter(pk=task_id).update(due_at=None, asked_at=tx.now_us)
    else:
        ending = TaskState(inquiry.ending)
        decision = Decision.FAILED if ending is TaskState.FAILED else Decision.RETRY
        decide(tx, row, Verdict(decision, _REASON, source=Source.INQUIRY, ending=ending), SYSTEM)
