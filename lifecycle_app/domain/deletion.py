"""Requests the deletion of a download's files, and retries a deletion that has failed.

The row stays until the storage node or an operator confirms the deletion.
"""

from lifecycle_app.domain import transitions
from lifecycle_app.domain.operations import ABSENT
from lifecycle_app.domain.reconciliation import Right
from lifecycle_app.domain.transitions import AuditContext
from lifecycle_app.models import Delivery, LifecycleTask, OperationIntent, StorageNode
from lifecycle_app.states import NOT_CERTAIN, DisplayStatus, IntentState
from tasks_app import ids
from tasks_app.databases import crash_points
from tasks_app.databases.transactions import Tx, run_transaction
from tasks_app.domain.audit import Actor
from tasks_app.domain.operators.rights import Operator, require_own_namespace
from tasks_app.errors import FailedPrecondition, NotFound


def request_delete(namespace_id: str, gid: int, *, actor: Actor) -> None:
    """A repeated request keeps the same delete id, and makes the node try again if it has reported a failure."""

    def run(tx: Tx) -> None:
        intent = transitions.lock_intent(namespace_id, gid)
        task = LifecycleTask.objects.of(namespace_id, gid).select_for_update().first()
        if task is None:
            raise NotFound(ABSENT)
        if intent is None:
            # There was no intent to lock, so another transaction may have added one while this one waited for the row.
            intent = transitions.lock_intent(namespace_id, gid)
        if intent is None:
            _require_known_holder(task)
            intent = transitions.adopt(tx, task)
        if intent.state in NOT_CERTAIN:
            reason = "must be reconciled first" if intent.state == IntentState.UNKNOWN else "is being submitted"
            raise FailedPrecondition(
                f"an operation in state {intent.state} cannot be deleted: it {reason}",
                details=[{"field": "gid", "reason": reason, "state": intent.state}],
            )
        if intent.state == IntentState.SUBMITTED:
            context = AuditContext(actor, "operation.delete")
            transitions.move(tx, intent, IntentState.DELETE_PENDING, context, delete_operation_id=ids.new_id(tx.now_us))
        if task.status == DisplayStatus.DELETE_FAILED:
            _send_again(tx, intent, task, actor)
        elif task.status != DisplayStatus.DELETE_PENDING:
            transitions.set_status(tx, intent, task, DisplayStatus.DELETE_PENDING, delivery=Delivery.WAITING)
        crash_points.point("lifecycle.delete.before_requested")

    def retry_unless_committed(tx: Tx) -> None:
        # If the first try committed and the storage node has already confirmed it, `run` would raise NotFound.
        intent = transitions.lock_intent(namespace_id, gid)
        if intent is None or intent.state != IntentState.DELETED:
            run(tx)

    run_transaction(run, on_unknown=lambda: run_transaction(retry_unless_committed))
    crash_points.point("lifecycle.delete.requested")


def _require_known_holder(task: LifecycleTask) -> None:
    """The command must reach the node that has the files. Any other would confirm the deletion, and the files would
    stay.
    """
    if task.storage_node_id is None and StorageNode.objects.filter(namespace_id=task.namespace_id).count() > 1:
        reason = "no storage node has reported it yet"
        raise FailedPrecondition.about("gid", reason, f"the imported download cannot be deleted: {reason}")


def retry_as_operator(operator: Operator, namespace_id: str, gid: int, *, operation_id: str, reason: str) -> None:
    """Repeats the failed deletion of the generation that the operator saw. It never starts a deletion."""
    operator.require(Right.RECONCILE)
    require_own_namespace(operator, namespace_id, ABSENT)

    def retry_if_failed(tx: Tx) -> bool:
        intent = transitions.lock_generation(namespace_id, gid, operation_id, [IntentState.DELETE_PENDING])
        if intent is None:
            return False
        task = transitions.lock_task(intent)
        if task.status != DisplayStatus.DELETE_FAILED:
            return False
        _send_again(tx, intent, task, operator.actor, reason)
        return True

    def run(tx: Tx) -> bool:
        if not retry_if_failed(tx):
            raise FailedPrecondition("the operation has no failed deletion to retry")
        return True

    # If a lost commit took effect, the deletion no longer counts as failed, so the second try must not raise.
    run_transaction(run, on_unknown=lambda: run_transaction(retry_if_failed))


def _send_again(tx: Tx, intent: OperationIntent, task: LifecycleTask, actor: Actor, reason: str | None = None) -> None:
    transitions.set_status(tx, intent, task, DisplayStatus.DELETE_PENDING, delivery=Delivery.WAITING)
    transitions.write_audit(tx, intent, AuditContext(actor, "operation.retry_delete", reason))
