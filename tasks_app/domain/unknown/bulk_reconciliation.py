"""Applies one decision to a selection of UNKNOWN tasks, and refuses those that need individual attention."""

import json
from collections.abc import Mapping
from functools import partial
from typing import Final

from django.db.models import Exists, OuterRef, Q

from tasks_app.contract.messages import NO_SUCH_TASK
from tasks_app.databases import crash_points
from tasks_app.databases.index_hints import with_ids
from tasks_app.databases.transactions import Tx, run_idempotent_transaction
from tasks_app.domain.audit import Actor
from tasks_app.domain.core.ledger.transitions import Ledger
from tasks_app.domain.core.reconciliation import RECONCILE, Decision, Verdict, add_decision, reconcile
from tasks_app.domain.core.records import rows
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.errors import FailedPrecondition, RevisionConflict, first_or_not_found
from tasks_app.models import Attempt, AuditEntry, Inquiry, Step, Task
from tasks_app.rules.endings import Report
from tasks_app.states import Steps, StepState, TaskState

REQUEST_TASKS_MAX: Final = 200
DECISIONS: Final = (Decision.SUCCEEDED, Decision.FAILED, Decision.RETRY)  # CONTINUE needs the result of each step
CHANGED: Final = "the task changed after it was selected"
HAS_OPEN_STEP: Final = "the task has an open step, and its remaining steps would not run; resolve it individually"
REPORTED_SUCCESS: Final = "its worker reported success after the lease expired; resolve the task individually"
# Matches the UNKNOWN tasks for which no decision is refused or needs a further query.
IS_ORDINARY: Final = Q(
    ~Q(steps=Steps.OPEN),
    ~Q(is_debounced=True),
    ~Exists(Step.objects.filter(task_id=OuterRef("pk"), state=StepState.OPEN)),
    ~Exists(Inquiry.objects.filter(pk=OuterRef("pk"), due_at__isnull=False)),
    ~Exists(Attempt.objects.filter(task_id=OuterRef("pk"), late_report__isnull=False)),
    state=TaskState.UNKNOWN,
    sequence_key=None,
)


def resolve_together(
    principal: Principal, revisions: Mapping[str, int], decision: Decision, *, reason: str, actor: Actor
) -> None:
    """Resolves ordinary tasks in one transaction. If one of them has changed, it raises and resolves none."""
    verdict = Verdict(decision, reason)

    def run(tx: Tx) -> None:
        locked = rows.lock(tx, revisions)
        # This must be read under the locks, because a late report does not change the revision.
        if with_ids(Task, list(revisions)).filter(IS_ORDINARY).count() < len(revisions):
            raise RevisionConflict(CHANGED)
        ledger = Ledger(tx)
        for task_id, revision in revisions.items():
            row = rows.require_visible(principal, locked.get(task_id))
            rows.require_revision(row, revision)
            add_decision(ledger, row, verdict, actor, is_ordinary=True)
        ledger.flush()

    run_idempotent_transaction(run)
    crash_points.point("reconcile.committed")


def resolve(
    principal: Principal, task_id: str, decision: Decision, *, revision: int, reason: str, actor: Actor
) -> None:
    """Resolves one task of a selection. Idempotent, so that an interrupted run can be repeated."""
    own = Task.objects.filter(task_id=task_id, namespace_id=principal.namespace_id)
    task = first_or_not_found(own.defer("payload", "result", "error"), NO_SUCH_TASK)
    principal.require_queue(task.queue_id)
    if task.revision == revision:
        # The check must run under the task's lock, because a late report does not change the revision.
        check = partial(_require_suitable, task, decision)
        try:
            reconcile(principal, task_id, Verdict(decision, reason), revision=revision, actor=actor, check=check)
        except FailedPrecondition, RevisionConflict:
            is_unchanged = own.filter(revision=revision).exists()
            if is_unchanged:
                raise
        else:
            return
    # The task has changed since it was selected. That is no error if this very decision has changed it.
    if not _is_repeat(task_id, decision, revision=revision, reason=reason, actor=actor):
        raise RevisionConflict(CHANGED)


def _require_suitable(task: Task, decision: Decision) -> None:
    """Refuses a decision that would do more to this task than to the rest of the selection."""
    if task.steps == Steps.OPEN and decision is Decision.SUCCEEDED:
        raise FailedPrecondition(HAS_OPEN_STEP)
    if decision is not Decision.SUCCEEDED and _has_reported_success(task):
        raise FailedPrecondition(REPORTED_SUCCESS)


def _has_reported_success(task: Task) -> bool:
    """Only the task's page shows a late report, so the operator may not have seen it."""
    reports = Attempt.objects.filter(task_id=task.task_id, number=task.attempts).values_list("late_report", flat=True)
    # `parse_int=str` is needed because a result may have more digits than `int` accepts.
    return any(json.loads(report, parse_int=str)["outcome"] == Report.SUCCEEDED.value for report in reports if report)


def _is_repeat(task_id: str, decision: Decision, *, revision: int, reason: str, actor: Actor) -> bool:
    entries = AuditEntry.objects.filter(object_id=task_id, action__startswith=RECONCILE, revision_before=revision)
    ours = (actor.kind, actor.name, reason, decision.value)
    return any(
        (entry.actor_kind, entry.actor, entry.reason, json.loads(entry.data or "")["decision"]) == ours
        for entry in entries
    )
