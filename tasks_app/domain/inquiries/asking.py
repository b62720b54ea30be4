"""Leases the inquiries that are due to workers, and closes those that no worker can answer.

Leasing an inquiry moves its `due_at` ahead, so it is asked again if no answer arrives.

No worker can answer for a restored task whose handler has neither a reconcile function nor completion records. The
backup does not say which handlers those are, so a server finds out from the workers that connect to it.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import partial
from itertools import chain, islice
from typing import Final

from django.db.models import Q, QuerySet

from tasks_app.databases.index_hints import using_index
from tasks_app.databases.transactions import Tx, run_idempotent_transaction, run_transaction
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.core.claims.values import Offer
from tasks_app.domain.core.reconciliation import Decision, Source, Verdict, decide
from tasks_app.domain.core.records.inquiry_rows import close_statement
from tasks_app.domain.core.records.rows import TaskRow, lock
from tasks_app.domain.tenants.credentials import reload_principal
from tasks_app.instants import to_datetime
from tasks_app.limits import INQUIRY_LEASE_SECONDS, INQUIRY_SECONDS_MAX
from tasks_app.models import Attempt, Inquiry, Step, Task
from tasks_app.rules.inquiries import Call, Respondent, Subject, backoff
from tasks_app.states import Action, InquiryKind, TaskState

# `take` tries several due inquiries, because concurrent calls may have locked the first ones.
_CANDIDATES = 16

BATCH_TASKS: Final = 100
_REASON: Final = "The handler is not atomic, so there is no completion record to look for."


@dataclass(frozen=True, slots=True)
class Question:
    call: Call
    kind: InquiryKind
    about: Offer  # the task, in the form in which workers receive tasks
    attempt_id: str | None
    step: str | None  # the open step, if any
    step_call: str | None  # JSON text that the worker stored when that step began, for its reconcile function


def take(respondent: Respondent) -> Question | None:
    """Leases the longest overdue inquiry that the respondent can answer, and returns it as a question."""
    answerable = Q()
    for kind in InquiryKind:
        handler_refs = [ref for ref in respondent.handlers if respondent.supports(ref, kind)]
        answerable |= Q(kind=kind, handler_ref__in=handler_refs)

    def run(tx: Tx) -> Question | None:
        reload_principal(tx, respondent.credential_id).require(Action.WORKERS_CONSUME)
        due = _due(tx).filter(answerable, queue_id__in=respondent.queue_ids)
        for task_id in due.order_by("due_at").values_list("pk", flat=True)[:_CANDIDATES]:
            row = lock(tx, [task_id], skip_locked=True).get(task_id)
            still_due = Inquiry.objects.filter(answerable, pk=task_id, due_at__lte=tx.now_us)
            if row is None:
                if not Task.objects.filter(pk=task_id).exists():
                    still_due.delete()  # A server of a release without inquiries has pruned the task.
                continue
            inquiry = still_due.first()
            if inquiry is not None and not close_if_decided(tx, inquiry):
                _lease(inquiry, respondent, to_datetime(tx.now_us))
                return _question(inquiry, row, Call(row.revision, tx.now_us))
        return None

    return run_transaction(run)


def due_subjects(tx: Tx) -> frozenset[Subject]:
    return frozenset(map(Subject._make, _due(tx).values_list("queue_id", "handler_ref", "kind").distinct()))


def _due(tx: Tx) -> QuerySet[Inquiry]:
    return using_index(Inquiry.objects.filter(due_at__lte=tx.now_us), "inquiry_to_ask")


def close_if_decided(tx: Tx, inquiry: Inquiry) -> bool:
    """Closes an inquiry whose task has been resolved since it was opened, and returns whether it did.

    A server of a release without inquiries leaves the inquiry open when it reconciles the task.
    """
    # A cancel request changes `updated_at` too, but does not decide the outcome.
    is_untouched_or_canceled = Q(updated_at__lte=inquiry.opened_at) | Q(cancel_requested_at__isnull=False)
    unchanged = Task.objects.filter(is_untouched_or_canceled, pk=inquiry.pk, state=TaskState.UNKNOWN)
    is_decided = not unchanged.exists()
    if is_decided:
        tx.execute(*close_statement(tx, [inquiry.pk]))
    return is_decided


def _lease(inquiry: Inquiry, respondent: Respondent, now: datetime) -> None:
    """Records that the inquiry is being asked now, and when to ask again if no answer arrives.

    The real kind of a RESTORED inquiry, and the handler's `reconcile_after`, are unknown until a worker declares them.
    """
    declared = respondent.handlers[inquiry.handler_ref]
    if inquiry.kind == InquiryKind.RESTORED and declared.kind is not None:
        inquiry.kind, inquiry.after_ms = declared.kind.value, declared.reconcile_after_ms or 0
    inquiry.asks += 1
    inquiry.asked_at = now
    give_up_at = inquiry.opened_at + timedelta(milliseconds=inquiry.after_ms, seconds=INQUIRY_SECONDS_MAX)
    if now >= give_up_at:
        inquiry.due_at = None  # This is the last time that it is asked.
    else:
        inquiry.due_at = now + max(timedelta(seconds=INQUIRY_LEASE_SECONDS), backoff(inquiry.asks))
    inquiry.save()


def _question(inquiry: Inquiry, row: TaskRow, call: Call) -> Question:
    attempt = Attempt.objects.filter(task_id=row.task_id, number=row.attempts)
    step_call = None
    if inquiry.step is not None:
        step_call = Step.objects.get(task_id=row.task_id, name=inquiry.step).reconcile_call
    attempt_id = attempt.values_list("pk", flat=True).first()
    return Question(call, InquiryKind(inquiry.kind), _as_offer(row), attempt_id, inquiry.step, step_call)


def _as_offer(row: TaskRow) -> Offer:
    task = Task.objects.select_related("resource").get(pk=row.task_id)
    resource_key = None if task.resource is None else task.resource.resource_key
    parent_queue_id = None
    if row.parent_task_id is not None:
        parent_queue_id = Task.objects.filter(pk=row.parent_task_id).values_list("queue_id", flat=True).first()
    return Offer(row, task.payload, task.payload_version, resource_key, task.traceparent, parent_queue_id)


def close_undeclared(subjects: Iterable[Subject]) -> None:
    """Closes up to `BATCH_TASKS` RESTORED inquiries of these queues and handlers, which no worker can answer.

    A task whose inquiry has an `ending` gets that state. Any other is left to an operator.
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
        # No decision cancels a task or lets it expire. RETRY with an `ending` gives it that state, and no retry.
        decision = Decision.FAILED if ending is TaskState.FAILED else Decision.RETRY
        decide(tx, row, Verdict(decision, _REASON, source=Source.INQUIRY, ending=ending), SYSTEM)
