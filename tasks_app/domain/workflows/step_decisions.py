"""Records a decision about the open step of an UNKNOWN task, and lets an operator correct the result later."""

import json
from typing import Any

from tasks_app.databases.transactions import Tx, run_idempotent_transaction
from tasks_app.domain.audit import Actor
from tasks_app.domain.core.ledger.transitions import Ledger
from tasks_app.domain.core.records.rows import TaskRow, lock_own, require_revision
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.domain.workflows import steps
from tasks_app.errors import FailedPrecondition, RevisionConflict
from tasks_app.models import AuditEntry
from tasks_app.states import Action, EventType, StepState, TaskState

CORRECT_STEP = "task.correct-step"


def require_open_step(principal: Principal, task_id: str, name: str | None) -> None:
    step = steps.open_step(task_id)
    if step is None:
        message = "the task has no open step; decide SUCCEEDED, FAILED or RETRY"
        raise FailedPrecondition.about("step.name", "must be the open step", message, step=None)
    if step.name != name:
        message = "the task has no open step with that name"
        if not principal.may(Action.TASKS_READ):
            raise FailedPrecondition.about("step.name", "must be the open step", message)
        message += f"; the open step is {json.dumps(step.name, ensure_ascii=False)}"
        raise FailedPrecondition.about("step.name", "must be the open step", message, step=step.name)


def resolve_open_step(ledger: Ledger, row: TaskRow, result: str | None, operator: str | None) -> dict[str, Any]:
    """Records the decision about the task's open step, if it has one, and returns the task's changed columns.

    With a `result`, the step is done. None stands for the decision that it had no effect.
    """
    step = steps.open_step(row.task_id)
    if step is None:
        return {}
    task_steps = steps.load(ledger.tx, [(row, step.name)])[row.task_id]
    if result is not None:
        _set_result(task_steps, step.name, result, operator)
    else:
        undone = task_steps.put(step.name, StepState.UNDONE, None)
        undone.decided_by = None
    return steps.write(ledger, [task_steps])[row.task_id]


def _set_result(task_steps: steps.TaskSteps, name: str, result: str, operator: str | None) -> None:
    """Marks the step as done. `operator` is the name of the person who entered the result, or None for a worker."""
    try:
        step = task_steps.put(name, StepState.DONE, result)
    except steps.StepRefused as refused:
        raise FailedPrecondition.about("step.result", refused.message, refused.message) from None
    step.decided_by = operator


def count_corrections(task_id: str) -> int:
    """Counts the corrections of the task's steps.

    A correction keeps the task's revision, so forms compare this count to detect another operator's.
    """
    return AuditEntry.objects.filter(object_id=task_id, action=CORRECT_STEP).count()


def correct_step(
    principal: Principal,
    task_id: str,
    name: str,
    result: str,
    *,
    revision: int,
    corrections: int,
    reason: str,
    actor: Actor,
) -> TaskRow:
    """Replaces the result that an operator gave a step, so that a replay continues with the right one. Idempotent.

    The task must be a dead letter, whose steps no worker reads. A result that a worker reported cannot be changed.
    `revision` and `corrections` are what the operator saw.
    """

    def run(tx: Tx) -> TaskRow:
        row = lock_own(tx, principal, task_id)
        if row.state is not TaskState.FAILED or row.replayed_as is not None:
            raise FailedPrecondition("only the steps of a dead letter can be corrected")
        require_revision(row, revision)
        task_steps = steps.load(tx, [(row, name)])[task_id]
        step = task_steps.steps.get(name)
        if step is None or step.state != StepState.DONE or step.decided_by is None:
            raise FailedPrecondition("only a step result that an operator entered can be corrected")
        if (step.result, step.decided_by) == (result, actor.name):
            return row
        if count_corrections(task_id) != corrections:
            raise RevisionConflict("another operator has corrected a step of the task")
        _set_result(task_steps, name, result, actor.name)
        ledger = Ledger(tx)
        steps.write(ledger, [task_steps])
        ledger.note(row, event=EventType.STEP_DONE, data={"attempt": row.attempts, "step": name})
        ledger.write_audit(actor, CORRECT_STEP, row, revision=revision, reason=reason, data={"step": name})
        ledger.flush()
        return row

    return run_idempotent_transaction(run)
