"""Reconciles an UNKNOWN task with a success that its attempt reported too late.

This runs after the report was answered LOST, in transactions of its own, so it does not slow timely reports. The
worker gets its reply only afterwards, and sends the report again if the server fails in between.
"""

from collections.abc import Sequence

from tasks_app.databases.transactions import Tx, run_idempotent_transaction
from tasks_app.domain.audit import Actor
from tasks_app.domain.core.attempts.finishing import expire_lease
from tasks_app.domain.core.ledger.transitions import Ledger
from tasks_app.domain.core.reconciliation import Decision, Source, Verdict, decide
from tasks_app.domain.core.records.inquiry_rows import Declarations
from tasks_app.domain.core.records.rows import TaskRow, lock
from tasks_app.domain.workflows import steps
from tasks_app.errors import FailedPrecondition
from tasks_app.models import ActorKind, Attempt
from tasks_app.rules.attempt_items import Answer, AttemptRef, FinishItem, Result, Starter, StepItem
from tasks_app.states import Steps, TaskState

# SUCCEEDED is included because the worker may have sent the report twice, and the second must be answered ALREADY.
_DECIDABLE = (TaskState.UNKNOWN, TaskState.SUCCEEDED)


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
