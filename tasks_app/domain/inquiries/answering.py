"""Settles an inquiry, with a worker's reply or with a success that the attempt reported too late.

The worker's message is a `Reply`, and the server's response is an `Answer`. A reply has one of these findings:

- DONE: the task succeeds, or continues after its step.
- FAILED: the task fails.
- NOT_DONE: the task runs again, or gets the inquiry's `ending`. This finding counts only from `conclusive_at` on.
  Before that, the lost attempt may still be running, or one of its requests may still be on its way.
- UNDECIDED: the inquiry is asked again. The same happens if the reply has a `fault`.

A late success is applied after the report was answered LOST, in transactions of its own, so it does not slow timely
reports. The worker gets its answer only afterwards, and sends the report again if the server fails in between.
"""

import json
from collections.abc import Sequence
from dataclasses import astuple, replace
from typing import NamedTuple

from tasks_app.databases.transactions import Tx, run_idempotent_transaction
from tasks_app.domain.audit import Actor
from tasks_app.domain.core.attempts.finishing import expire_lease
from tasks_app.domain.core.ledger.transitions import Ledger
from tasks_app.domain.core.reconciliation import Decision, Source, Verdict, decide
from tasks_app.domain.core.records.inquiry_rows import Declarations
from tasks_app.domain.core.records.rows import TaskRow, lock
from tasks_app.domain.tenants.credentials import reload_principal
from tasks_app.domain.workflows import steps
from tasks_app.errors import FailedPrecondition, OrbitError
from tasks_app.instants import from_datetime, to_datetime
from tasks_app.limits import INQUIRY_RETRIES_MAX
from tasks_app.models import ActorKind, Attempt, Inquiry, Task
from tasks_app.rules.attempt_items import Answer, AttemptRef, FinishItem, Result, Starter, StepItem
from tasks_app.rules.inquiries import Call, Reply, Respondent, Subject, backoff
from tasks_app.states import Action, Finding, InquiryKind, Steps, TaskState

# SUCCEEDED is included because the worker may have sent the report twice, and the second must be answered ALREADY.
_DECIDABLE = (TaskState.UNKNOWN, TaskState.SUCCEEDED)


class Answered(NamedTuple):
    status: Answer
    task: TaskRow | None = None  # with COMMITTED
    fault: OrbitError | None = None  # with INVALID


def answer(respondent: Respondent, reply: Reply) -> Answered:
    """Applies a worker's reply to an inquiry.

    The status is COMMITTED if the reply decided the task, LOST if the inquiry is closed, INVALID if the reply has a
    fault, and otherwise RECORDED.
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
    """Whether `call` belongs to this inquiry, and the task has not changed since."""
    return (
        inquiry.asked_at is not None
        and inquiry.kind != InquiryKind.RESTORED  # `asking.take` replaces this kind when it first asks.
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
            inquiry.due_at = None  # The task stays UNKNOWN, for an operator.
            return _record(tx, inquiry, reply)
    actor = Actor(ActorKind.CREDENTIAL, respondent.credential_id)
    try:
        decide(tx, row, _verdict(inquiry, reply, respondent.worker_name), actor)
    except FailedPrecondition as step_limit:  # The result exceeds the limits on steps.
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
    """Whether an ancestor was canceled or asked to stop.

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
    """Counts one more automatic retry of the inquiry's step, or of the whole task. Returns False if none is left."""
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


def expire_leases(attempts: Sequence[AttemptRef]) -> set[str]:
    """Ends the expired leases that no sweep has reached yet. Returns the tasks for which a late success may count.

    After an outage, all reports of a worker are late. A task that will be retried needs no transaction after this one.
    """

    def run(tx: Tx) -> set[str]:
        rows = lock(tx, {ref.task_id for ref in attempts})
        ledger = Ledger(tx)
        declarations = Declarations(tx, rows.values())
        for ref in attempts:
            row = rows.get(ref.task_id)
            if row is not None and row.is_held_by(ref, TaskState.RUNNING) and not row.has_lease(tx.now_us):
                expire_lease(ledger, row, declarations)
        ledger.flush()
        # A report counts only if its fencing token is still the task's, so that no later claim has taken place.
        newest = {(row.task_id, row.fencing_token) for row in rows.values() if row.state in _DECIDABLE}
        return {ref.task_id for ref in attempts if (ref.task_id, ref.fencing_token) in newest}

    return run_idempotent_transaction(run)


def accept_success(item: FinishItem, worker: Starter) -> Result:
    """Makes an UNKNOWN task SUCCEEDED with the result that its newest attempt reported late.

    The answer is COMMITTED if the report decided the task, ALREADY if it had done so before, and otherwise LOST. Call
    `expire_leases` first.
    """
    ref = item.ref
    attempt = Attempt.objects.filter(pk=ref.attempt_id)

    def run(tx: Tx) -> Result:
        row = _lock_if_newest(tx, ref)
        if row is not None and attempt.filter(report_digest=item.digest()).exists():
            return Result(ref.attempt_id, Answer.ALREADY, state=row.state, revision=row.revision)
        if row is None or row.state is not TaskState.UNKNOWN or row.steps == Steps.OPEN:
            return Result(ref.attempt_id, Answer.LOST)
        attempt.update(report_digest=item.digest())
        _decide(tx, row, worker, item.result)
        return Result(ref.attempt_id, Answer.COMMITTED, state=row.state, revision=row.revision)

    return run_idempotent_transaction(run)


def accept_step(item: StepItem, worker: Starter) -> bool:
    """Lets the task continue in a new attempt, if `item` has the result of its open step. Returns whether it did."""

    def run(tx: Tx) -> bool:
        row = _lock_if_newest(tx, item.ref)
        step = steps.open_step(item.ref.task_id)
        if row is None or row.state is not TaskState.UNKNOWN or step is None or step.name != item.name:
            return False
        try:
            _decide(tx, row, worker, item.result, step=step.name)
        except FailedPrecondition:
            return False  # The result exceeds the limits on steps. As after a timely report, the step stays open.
        return True

    expire_leases([item.ref])
    return run_idempotent_transaction(run)


def _lock_if_newest(tx: Tx, ref: AttemptRef) -> TaskRow | None:
    row = lock(tx, [ref.task_id]).get(ref.task_id)
    if row is None or (row.namespace_id, row.fencing_token) != (ref.namespace_id, ref.fencing_token):
        return None
    started = Attempt.objects.filter(pk=ref.attempt_id, task_id=row.task_id, fencing_token=row.fencing_token)
    return row if started.exists() else None


def _decide(tx: Tx, row: TaskRow, worker: Starter, result: str | None, *, step: str | None = None) -> None:
    decision = Decision.SUCCEEDED if step is None else Decision.CONTINUE
    reason = f"Worker {worker.worker_name} reported success after attempt {row.attempts} had ended."
    verdict = Verdict(decision, reason, result=result, step=step, source=Source.LATE_RESULT)
    decide(tx, row, verdict, Actor(ActorKind.CREDENTIAL, worker.credential_id))
