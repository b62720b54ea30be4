"""Recovers *orphans*: intents whose owner will never store the outcome of their submission.

A RESERVED orphan is released, because the upstream was not called. A SUBMITTING one becomes UNKNOWN.

Each intent is recovered in its own transaction, based on the state read under its lock. So a sweep may be interrupted,
run twice, or run on two servers at once. The argument `owner` is always the identity of this process.
"""

from collections import Counter

from lifecycle_app import evidence, telemetry
from lifecycle_app.domain import transitions
from lifecycle_app.domain.ownership import Owner, is_in_flight
from lifecycle_app.domain.transitions import AuditContext
from lifecycle_app.limits import OWNER_SILENCE_SECONDS_MAX
from lifecycle_app.models import OperationIntent, RecoveryRun
from lifecycle_app.states import IntentState
from tasks_app.databases import crash_points
from tasks_app.databases.transactions import Tx, reading, run_transaction
from tasks_app.domain.audit import SYSTEM
from tasks_app.instants import US_PER_SECOND, from_datetime
from tasks_app.models import Node

_OPEN = (IntentState.RESERVED, IntentState.SUBMITTING)
_PAGE = 200


def sweep(owner: Owner) -> Counter[str]:
    recovered: Counter[str] = Counter()
    if not _has_open_intents():
        return recovered
    rows = OperationIntent.objects.filter(state__in=_OPEN).order_by("pk")
    last = ""
    while page := list(rows.filter(pk__gt=last)[:_PAGE]):
        for intent in page:
            if not _is_orphan(intent, owner):
                continue
            result = _recover(intent, owner)
            if result:
                recovered[result] += 1
        last = page[-1].pk
    telemetry.intents_recovered(unknown=recovered["unknown"], released=recovered["released"])
    return recovered


def has_intents() -> bool:
    return OperationIntent.objects.exists()


def _has_open_intents() -> bool:
    # Most installations never have one, so raw SQL saves the cost of building an ORM query on every sweep.
    with reading() as tx:
        sql = "SELECT 1 FROM orbit_operation_intent WHERE state IN (%s, %s) LIMIT 1"
        return bool(tx.rows(sql, [state.value for state in _OPEN]))


def _is_orphan(intent: OperationIntent, owner: Owner) -> bool:
    """The `Node` row, rather than `owner`, says which process has a name now.

    Otherwise a superseded process that still runs would take the intents of its successor for orphans.
    """
    node = Node.objects.filter(node_id=intent.owner_node_id).first()
    if node is None or node.incarnation != intent.owner_incarnation:
        return True
    if intent.owner_incarnation == owner.incarnation:
        return not is_in_flight(intent.operation_id)
    return run_transaction(
        lambda tx: from_datetime(node.heartbeat_at) < tx.now_us - OWNER_SILENCE_SECONDS_MAX * US_PER_SECOND
    )


def _recover(seen: OperationIntent, owner: Owner) -> str | None:
    def run(tx: Tx) -> str | None:
        intent = transitions.lock_generation(seen.namespace_id, seen.gid, seen.operation_id, _OPEN)
        if intent is None:
            return None  # another node recovered it, or its owner was only slow
        facts = {"owner": intent.owner_node_id, "recovered_by": owner.node_id}
        context = AuditContext(SYSTEM, "operation.recover", data=facts)
        if intent.state == IntentState.RESERVED:
            transitions.release(tx, intent, context)
        else:
            transitions.mark_unknown(tx, intent, evidence.Kind.RECOVERED, facts, context)
        crash_points.point("lifecycle.recovery.before_commit")
        return "unknown" if intent.state == IntentState.UNKNOWN else "released"

    result = run_transaction(run)
    crash_points.point("lifecycle.recovery.committed")
    return result


def record_run(owner: Owner, error: str | None) -> None:
    def run(tx: Tx) -> None:
        columns = {"incarnation": owner.incarnation, "error": error and error[:1000], "created_at": tx.now_us}
        RecoveryRun.objects.update_or_create(orbit_node_id=owner.node_id, defaults=columns)

    run_transaction(run)
