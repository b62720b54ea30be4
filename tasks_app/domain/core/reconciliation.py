"""Applies an operator's or a worker's decision about a task whose outcome is UNKNOWN.

For a task with an open step, CONTINUE says that this step completed, and RETRY that it had no effect.
"""

import json
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum
from typing import Any

from tasks_app.databases import crash_points
from tasks_app.databases.transactions import Tx, run_transaction
from tasks_app.domain.audit import Actor
from tasks_app.domain.core.ledger.transitions import Ledger
from tasks_app.domain.core.records.inquiry_rows import is_being_canceled
from tasks_app.domain.core.records.rows import TaskRow, lock_own, require_revision, wrong_state
from tasks_app.domain.sequences import sequences
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.domain.workflows import step_decisions
from tasks_app.models import AuditEntry, Task
from tasks_app.rules.attempt_items import error_json
from tasks_app.states import EventType, TaskState

RECONCILED_AS_FAILED = "RECONCILED_AS_FAILED"
RECONCILE = "task.reconcile"


class Decision(Enum):
    SUCCEEDED = "SUCCEEDED"
    FAILED = "FAILED"
    RETRY = "RETRY"
    CONTINUE = "CONTINUE"


class Source(Enum):
    """How a decision was made without an operator."""

    INQUIRY = "INQUIRY"
    LATE_RESULT = "LATE_RESULT"


@dataclass(frozen=True, slots=True)
class Verdict:
    """`result` is JSON text, and `error` is (code, message, details as JSON text).

    With CONTINUE, `result` is that of the open `step`.
    """

    decision: Decision
    reason: str
    result: str | None = None
    error: tuple[str, str, str | None] | None = None
    step: str | None = None
    source: Source | None = None
    # The final state that the task would have reached, had Orbit not first asked whether its work was committed. If it
    # is set, the task gets this state, and `decision` only appears in the event and the audit log.
    ending: TaskState | None = None


def reconcile(
    principal: Principal,
    task_id: str,
    verdict: Verdict,
    *,
    revision: int,
    actor: Actor,
    check: Callable[[], None] | None = None,
) -> TaskRow:
    """Resolves an UNKNOWN task in its own transaction. `check` runs under the task's lock, and raises to refuse."""

    def run(tx: Tx, *, may_be_done: bool = False) -> TaskRow:
        row = lock_own(tx, principal, task_id)
        if may_be_done and _was_decided(task_id, verdict, revision=revision, actor=actor):
            return row
        if row.state is not TaskState.UNKNOWN:
            message = f"only an UNKNOWN task can be reconciled; this one is {row.state.value}"
            raise wrong_state(row, "must be UNKNOWN", message)
        require_revision(row, revision)
        if check is not None:
            check()
        if verdict.decision is Decision.CONTINUE:
            step_decisions.require_open_step(principal, task_id, verdict.step)
        decide(tx, row, verdict, actor)
        return row

    def run_unless_done(tx: Tx) -> TaskRow:
        """Runs after a COMMIT without a reply. If that commit took effect, the audit log has the decision."""
        return run(tx, may_be_done=True)

    row = run_transaction(run, on_unknown=lambda: run_transaction(run_unless_done))
    crash_points.point("reconcile.committed")
    return row


def decide(tx: Tx, row: TaskRow, verdict: Verdict, actor: Actor) -> None:
    """Resolves a locked UNKNOWN task.

    Raises FailedPrecondition, before any change, if a step's result does not fit, or if the task would run again before
    its turn in a sequence.
    """
    ledger = Ledger(tx)
    add_decision(ledger, row, verdict, actor)
    ledger.flush()


def add_decision(ledger: Ledger, row: TaskRow, verdict: Verdict, actor: Actor, *, is_ordinary: bool = False) -> None:
    """Resolves the task with the ledger's next flush.

    `is_ordinary` saves two queries: the caller has found, under the task's lock, no open step and no open inquiry.
    """
    revision = row.revision
    state, changes = _outcome(ledger, row, verdict, actor, is_ordinary=is_ordinary)
    data = {"decision": verdict.decision.value}
    if verdict.source is not None:
        data["source"] = verdict.source.value
    ledger.move(row, state, event=EventType.RECONCILED, data={**data, "reason": verdict.reason}, changes=changes)
    action = f"{RECONCILE}_{verdict.decision.value.lower()}"
    ledger.write_audit(actor, action, row, revision=revision, reason=verdict.reason, data=data)


def _was_decided(task_id: str, verdict: Verdict, *, revision: int, actor: Actor) -> bool:
    """Whether the revision's only decision is this one, and not another operator's."""
    entries = AuditEntry.objects.filter(object_id=task_id, action__startswith=RECONCILE, revision_before=revision)
    ours = (actor.kind, actor.name, actor.request_id, verdict.reason, verdict.decision.value)
    return any(
        (entry.actor_kind, entry.actor, entry.request_id, entry.reason, json.loads(entry.data or "")["decision"])
        == ours
        for entry in entries
    )


def _outcome(
    ledger: Ledger, row: TaskRow, verdict: Verdict, actor: Actor, *, is_ordinary: bool
) -> tuple[TaskState, dict[str, Any]]:
    if verdict.ending is not None:
        return verdict.ending, {}
    if verdict.decision is Decision.FAILED:
        code, message, details = verdict.error or (RECONCILED_AS_FAILED, verdict.reason, None)
        return TaskState.FAILED, {"error": error_json(code, message, details), "error_code": code}
    changes: dict[str, Any] = {"error": None, "error_code": None}
    if verdict.decision is Decision.SUCCEEDED:
        return TaskState.SUCCEEDED, {**changes, "result": verdict.result or "null"}
    return _outcome_of_rerun(ledger, row, verdict, actor, changes, is_ordinary=is_ordinary)


def _outcome_of_rerun(
    ledger: Ledger, row: TaskRow, verdict: Verdict, actor: Actor, changes: dict[str, Any], *, is_ordinary: bool
) -> tuple[TaskState, dict[str, Any]]:
    """Makes the task READY, unless a cancel, a newer debounced call or its deadline came while it was UNKNOWN.

    An operator's decision overrides the deadline.
    """
    is_automatic = verdict.source is not None
    step_result = (verdict.result or "null") if verdict.decision is Decision.CONTINUE else None
    operator = None if is_automatic else actor.name
    step_changes = {} if is_ordinary else step_decisions.resolve_open_step(ledger, row, step_result, operator)
    changes |= step_changes
    had_open_step = bool(step_changes)
    if row.cancel_requested_at is not None or (not is_ordinary and is_being_canceled(row)):
        return TaskState.CANCELED, changes
    if row.is_debounced and Task.objects.filter(pk=row.task_id, superseded_by__isnull=False).exists():
        return TaskState.CANCELED, changes
    if is_automatic and row.is_past_deadline(ledger.tx.now_us):
        return TaskState.EXPIRED, changes
    # After a restore, a task can become UNKNOWN before its turn in a sequence, if it is canceled or expires. It must
    # not run ahead of the earlier tasks.
    sequences.require_turn(row, "cannot be retried yet")
    changes["available_at"] = ledger.tx.now_us
    if had_open_step:  # The interrupted attempt does not count against the retry policy.
        changes["max_attempts"] = row.max_attempts + 1
    else:
        changes["max_attempts"] = max(row.max_attempts, row.attempts + 1)
    if row.is_past_deadline(ledger.tx.now_us):
        changes["deadline_at"] = None
    return TaskState.READY, changes
