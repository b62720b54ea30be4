"""Applies an operator's decision about a download whose outcome Orbit could not determine.

    State           Decision       Effect
    UNKNOWN         SUBMITTED      The download continues, as if the upstream had accepted it.
    UNKNOWN         NOT_SUBMITTED  The download is removed, and can be requested again.
    UNKNOWN         LOOKUP         The upstream is asked, and its answer is stored as evidence.
    DELETE_PENDING  DELETED        The files count as gone, whatever the storage node says.
    SUBMITTED       REASSIGN       Another storage node takes the download over.

A decision is refused unless the intent still has the state and the generation that the operator saw.
"""

import json
from dataclasses import dataclass
from enum import Enum

from lifecycle_app import evidence
from lifecycle_app.domain import delivery, transitions
from lifecycle_app.domain.operations import ABSENT
from lifecycle_app.domain.transitions import OBJECT_TYPE, AuditContext
from lifecycle_app.models import Delivery, LifecycleTask, OperationIntent
from lifecycle_app.states import DECISIONS, Decision, DisplayStatus, IntentState
from lifecycle_app.upstream import LookupResult, Upstream
from tasks_app import ids
from tasks_app.databases import crash_points
from tasks_app.databases.transactions import Tx, run_idempotent_transaction, run_transaction
from tasks_app.domain.audit import Actor
from tasks_app.domain.operators.rights import Operator, require_own_namespace
from tasks_app.errors import FailedPrecondition, InvalidArgument, NotFound, RevisionConflict, Unavailable
from tasks_app.instants import process_now_us
from tasks_app.limits import REASON_LENGTH_MAX
from tasks_app.models import AuditEntry


class Right(Enum):
    RECONCILE = "lifecycle_app.reconcile_operationintent"


@dataclass(frozen=True)
class Verdict:
    """An operator's decision about the operation as they saw it.

    REASSIGN changes neither the operation id nor the state, so `seen_storage_node_id` keeps a repeat from moving the
    download twice. It is `""` if the download had no storage node, and None skips the check.
    """

    namespace_id: str
    gid: int
    seen_operation_id: str
    seen_state: IntentState
    decision: Decision
    reason: str
    seen_storage_node_id: str | None = None


def reconcile_as_operator(operator: Operator, verdict: Verdict, *, upstream: Upstream | None) -> LookupResult | None:
    """Checks the tenant before it reads the intent, so that an error reveals nothing about another tenant's."""
    operator.require(Right.RECONCILE)
    require_own_namespace(operator, verdict.namespace_id, ABSENT)
    return reconcile(verdict, upstream=upstream, actor=operator.actor)


def reconcile(verdict: Verdict, *, upstream: Upstream | None, actor: Actor) -> LookupResult | None:
    if not verdict.reason.strip():
        raise InvalidArgument.field("reason", "must not be empty")
    if len(verdict.reason) > REASON_LENGTH_MAX:
        fault = f"must be at most {REASON_LENGTH_MAX} characters long"
        raise InvalidArgument.field("reason", fault, limit=REASON_LENGTH_MAX)
    if verdict.decision is Decision.LOOKUP:
        return _look_up(verdict, upstream, actor)
    decision_id = ids.new_id(process_now_us())
    context = AuditContext(
        actor, _action(verdict), verdict.reason, {"decision": verdict.decision, "decision_id": decision_id}
    )

    def run(tx: Tx) -> None:
        intent = _locked_as_seen(verdict)
        if verdict.decision is Decision.SUBMITTED:
            transitions.mark_submitted(tx, intent, context)
        elif verdict.decision is Decision.NOT_SUBMITTED:
            transitions.release(tx, intent, context)
        elif verdict.decision is Decision.DELETED:
            transitions.mark_deleted(tx, intent, context)
        else:
            _reassign(tx, intent, verdict, context)
        crash_points.point("lifecycle.reconcile.before_commit")

    def retry_unless_committed(tx: Tx) -> None:
        """An audit entry with `decision_id` proves that the first try committed."""
        transitions.lock_intent(verdict.namespace_id, verdict.gid)
        entries = AuditEntry.objects.filter(
            namespace_id=verdict.namespace_id,
            object_type=OBJECT_TYPE,
            object_id=str(verdict.gid),
            action=context.action,
        )
        if not any(json.loads(entry.data or "{}").get("decision_id") == decision_id for entry in entries):
            run(tx)

    run_transaction(run, on_unknown=lambda: run_transaction(retry_unless_committed))
    crash_points.point("lifecycle.reconcile.committed")
    return None


def _action(verdict: Verdict) -> str:
    return f"operation.reconcile_{verdict.decision.lower()}"


def _reassign(tx: Tx, intent: OperationIntent, verdict: Verdict, context: AuditContext) -> None:
    task = transitions.lock_task(intent)
    current_node_id = task.storage_node_id or ""
    seen_node_id = verdict.seen_storage_node_id
    if seen_node_id is not None and seen_node_id != current_node_id:
        raise _changed(verdict, intent.operation_id, intent.state)
    load = delivery.unfinished_rows(tx, intent.namespace_id)
    load.pop(current_node_id, None)
    if not load:
        raise FailedPrecondition(
            "no other storage node of the namespace is connected",
            details=[{"field": "decision", "reason": "no other storage node is connected"}],
        )
    new_node_id = delivery.least_loaded(load)
    # Both columns describe the old node. Without the reset, the new node's reports could be ignored as out of date.
    transitions.update(tx, intent, last_revision=0, legacy=False)
    columns = {"delivery": Delivery.WAITING, "progress": 0, "storage_node_id": new_node_id}
    transitions.set_status(tx, intent, task, DisplayStatus.SUBMITTED, **columns)
    transitions.write_audit(tx, intent, context, storage_node_id=new_node_id)


def _look_up(verdict: Verdict, upstream: Upstream | None, actor: Actor) -> LookupResult:
    """Queries the upstream outside any transaction, then stores the answer if the intent has not changed."""
    run_transaction(lambda tx: _locked_as_seen(verdict))
    if upstream is None:
        raise Unavailable("no upstream is configured")
    looked_up = upstream.lookup(verdict.gid)
    crash_points.point("lifecycle.lookup.answered")
    facts = {"found": looked_up.found, **looked_up.evidence}
    if looked_up.is_other_generation(verdict.seen_operation_id):
        facts["known_generation"] = looked_up.operation_id
    context = AuditContext(
        actor, _action(verdict), verdict.reason, {"decision": Decision.LOOKUP, "found": looked_up.found}
    )

    def run(tx: Tx) -> None:
        intent = _locked_as_seen(verdict)
        transitions.add_evidence(tx, intent, evidence.Kind.LOOKUP, facts)
        transitions.write_audit(tx, intent, context)
        crash_points.point("lifecycle.lookup.before_commit")

    # At worst, a repeat puts the answer in the evidence twice.
    run_idempotent_transaction(run)
    crash_points.point("lifecycle.lookup.committed")
    return looked_up


def _locked_as_seen(verdict: Verdict) -> OperationIntent:
    intent = transitions.lock_intent(verdict.namespace_id, verdict.gid)
    if intent is None:
        if LifecycleTask.objects.of(verdict.namespace_id, verdict.gid).exists():
            # An imported download counts as SUBMITTED, and has no operation id.
            raise _changed(verdict, None, IntentState.SUBMITTED.value)
        raise NotFound(ABSENT)
    if intent.operation_id != verdict.seen_operation_id or intent.state != verdict.seen_state:
        raise _changed(verdict, intent.operation_id, intent.state)
    if verdict.decision not in DECISIONS[verdict.seen_state]:
        allowed = sorted(decision.value for decision in DECISIONS[verdict.seen_state])
        detail = {
            "field": "decision",
            "reason": "is not allowed in this state",
            "state": intent.state,
            "allowed": allowed,
        }
        message = f"{verdict.decision} is not allowed for an operation in state {intent.state}"
        raise FailedPrecondition(message, details=[detail])
    return intent


def _changed(verdict: Verdict, operation_id: str | None, state: str) -> RevisionConflict:
    current = {"operation_id": operation_id, "state": state}
    seen = {"operation_id": verdict.seen_operation_id, "state": verdict.seen_state}
    details = [
        {
            "field": name,
            "reason": "is unchanged" if value == seen[name] else "does not match the current value",
            "current": value,
        }
        for name, value in current.items()
    ]
    return RevisionConflict("the operation has changed since it was read", details=details)
