"""Applies a worker's answer to an inquiry: reconciles the task, or schedules the next question.

- DONE: the task succeeds, or continues after its step.
- FAILED: the task fails.
- NOT_DONE: the task runs again, or gets the inquiry's `ending`. This finding counts only from `conclusive_at` on.
  Before that, the lost attempt may still be running, or one of its requests may still be on its way.
- UNDECIDED: the inquiry is asked again. The same happens if the reply has a `fault`.
"""

import json
from dataclasses import astuple, replace
from typing import NamedTuple

from tasks_app.databases.transactions import Tx, run_idempotent_transaction
from tasks_app.domain.audit import Actor
from tasks_app.domain.core.reconciliation import Decision, Source, Verdict, decide
from tasks_app.domain.core.records.rows import TaskRow, lock
from tasks_app.domain.tenants.credentials import reload_principal
from tasks_app.errors import FailedPrecondition, OrbitError
from tasks_app.instants import from_datetime, to_datetime
from tasks_app.limits import INQUIRY_RETRIES_MAX
from tasks_app.models import ActorKind, Inquiry, Task
from tasks_app.rules.attempt_items import Answer
from tasks_app.rules.inquiries import Call, Reply, Respondent, Subject, backoff
from tasks_app.states import Action, Finding, InquiryKind, TaskState


class Answered(NamedTuple):
    status: Answer
    task: TaskRow | None = None  # with COMMITTED
    fault: OrbitError | None = None  # with INVALID


def answer(respondent: Respondent, reply: Reply) -> Answered:
    """Applies a worker's reply, if it belongs to an inquiry that is still open.

    The status is COMMITTED if the reply decided the task, RECORDED or INVALID if it did not, and LOST if the inquiry is
    not open.
    """

    def run(tx: Tx) -> Answered:
        reload_principal(tx, respondent.credential_id).require(Action.WORKERS_CONSUME)
        own = Inquiry.objects.filter(pk=reply.task_id, queue_id__in=respondent.queue_ids)
        # The first read keeps a worker from locking a task outside its queues.
        row = lock(tx, [reply.task_id]).get(reply.task_id) if own.exists() else None
        inquiry = own.first()
        if row is None or inquiry is None or not _was_asked(inquiry, row, respondent, reply.call):
            return Answered(Answer.LOST)
        return _apply(tx, inquiry, row, respondent, reply)

    return run_idempotent_transaction(run)


def _was_asked(inquiry: Inquiry, row: TaskRow, respondent: Respondent, call: Call) -> bool:
    return (
        inquiry.asked_at is not None
        and inquiry.kind != InquiryKind.RESTORED  # This kind changes when it is first asked, so it was not asked.
        and call.revision == row.revision
        and from_datetime(inquiry.opened_at) <= call.began_at <= from_datetime(inquiry.asked_at)
        and respondent.can_answer(Subject(inquiry.queue_id, inquiry.handler_ref, inquiry.kind))
    )


def _apply(tx: Tx, inquiry: Inquiry, row: TaskRow, respondent: Respondent, reply: Reply) -> Answered:
    if reply.fault is not None or reply.finding is Finding.UNDECIDED:
        return _record(tx, inquiry, reply)
    if reply.finding is Finding.NOT_DONE:
        began_at = to_datetime(reply.call.began_at)
        if began_at < inquiry.conclusive_at:  # The lost attempt could still do the work after this check.
            return _record(tx, inquiry, reply)
        restarts = inquiry.ending is None and row.cancel_requested_at is None and not row.is_past_deadline(tx.now_us)
        if restarts and (_has_canceled_ancestor(row) or not _use_retry(inquiry)):
            inquiry.due_at = None
            return _record(tx, inquiry, reply)
    actor = Actor(ActorKind.CREDENTIAL, respondent.credential_id)
    try:
        decide(tx, row, _verdict(inquiry, reply, respondent.worker_name), actor)
    except FailedPrecondition as step_limit:
        return _record(tx, inquiry, replace(reply, fault=step_limit))
    return Answered(Answer.COMMITTED, row)


def _verdict(inquiry: Inquiry, reply: Reply, worker_name: str) -> Verdict:
    reason = f"Worker {worker_name} checked the outcome: {reply.finding.label}."
    if reply.finding is Finding.DONE:
        decision = Decision.SUCCEEDED if inquiry.step is None else Decision.CONTINUE
        return Verdict(decision, reason, result=reply.result, step=inquiry.step, source=Source.INQUIRY)
    if reply.finding is Finding.FAILED:
        error = None if reply.error is None else astuple(reply.error)
        return Verdict(Decision.FAILED, reason, error=error, source=Source.INQUIRY)
    ending = None if inquiry.ending is None else TaskState(inquiry.ending)
    decision = Decision.FAILED if ending is TaskState.FAILED else Decision.RETRY
    return Verdict(decision, reason, source=Source.INQUIRY, ending=ending)


def _has_canceled_ancestor(row: TaskRow) -> bool:
    """Whether the task's parent, or one further up, was canceled or asked to stop.

    That cancel has not reached this task, so only an operator can tell whether this one is still wanted.
    """
    task_id = row.parent_task_id
    ancestors = Task.objects.only("state", "cancel_requested_at", "parent_task_id")
    while task_id is not None:
        task = ancestors.filter(pk=task_id).first()
        if task is None:
            break
        if task.state == TaskState.CANCELED or task.cancel_requested_at is not None:
            return True
        task_id = task.parent_task_id
    return False


def _use_retry(inquiry: Inquiry) -> bool:
    retries: dict[str, int] = json.loads(inquiry.retries)
    name = inquiry.step or ""
    used = retries.get(name, 0)
    if used >= INQUIRY_RETRIES_MAX:
        return False
    inquiry.retries = json.dumps(retries | {name: used + 1})
    inquiry.save(update_fields=["retries"])
    return True


def _record(tx: Tx, inquiry: Inquiry, reply: Reply) -> Answered:
    """Stores an answer that decides nothing. If it answers the latest call, it also schedules the next one."""
    now = to_datetime(tx.now_us)
    error = reply.fault or reply.error
    inquiry.finding = (reply.finding if reply.fault is None else Finding.UNDECIDED).value
    inquiry.message = None if error is None else f"{error.code}: {error.message}"
    inquiry.answered_at = now
    is_latest_call = inquiry.asked_at == to_datetime(reply.call.began_at)
    if inquiry.due_at is not None and is_latest_call:
        due_at = now + backoff(inquiry.asks)
        if inquiry.finding == Finding.NOT_DONE:
            due_at = min(due_at, inquiry.conclusive_at)
        inquiry.due_at = due_at
    inquiry.save()
    return Answered(Answer.RECORDED if reply.fault is None else Answer.INVALID, fault=reply.fault)
