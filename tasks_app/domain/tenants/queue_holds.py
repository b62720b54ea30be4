"""Lifts the hold of a queue or a fairness key at an operator's request."""

from tasks_app import limits
from tasks_app.contract.declarations import printable_fault
from tasks_app.databases.transactions import Tx, run_idempotent_transaction
from tasks_app.domain import audit
from tasks_app.domain.audit import Actor
from tasks_app.domain.fairness import backlogs
from tasks_app.domain.fairness.changes import KeyChanges
from tasks_app.domain.tenants import queues
from tasks_app.domain.tenants.credentials import Principal, authorize
from tasks_app.errors import InvalidArgument
from tasks_app.models import FairnessKey, Queue
from tasks_app.runtime.hints import Hint, HintKind, publish
from tasks_app.states import Action


def lift(principal: Principal, queue_id: str, key: str | None = None, *, actor: Actor) -> Queue:
    """Ends the hold of `key`, or else the queue's own, if there is one. Snoozed tasks keep their times."""
    if key is not None and (fault := printable_fault(key, length_max=limits.NAME_LENGTH_MAX)):
        raise InvalidArgument.field("key", fault)

    def run(tx: Tx) -> Queue:
        queue = queues.get(authorize(tx, principal, Action.QUEUES_MANAGE), queue_id, lock=True)
        was_lifted = _lift_from_queue(tx, queue_id) if key is None else _lift_from_key(tx, queue_id, key)
        if was_lifted:
            data = None if key is None else {"key": key}
            audit.write(tx, actor, "queue.lift_hold", "queue", queue_id, namespace_id=queue.namespace_id, data=data)
            hint = Hint(HintKind.LIMITS_CHANGED, namespace_id=queue.namespace_id, queue_id=queue_id)
            tx.after_commit(lambda: publish(hint))
            queue.refresh_from_db()
        return queue

    return run_idempotent_transaction(run)


def _lift_from_queue(tx: Tx, queue_id: str) -> bool:
    return bool(Queue.objects.filter(pk=queue_id, held_until__gt=tx.now_us).update(held_until=None))


def _lift_from_key(tx: Tx, queue_id: str, key: str) -> bool:
    held = FairnessKey.objects.filter(queue_id=queue_id, fairness_key=key, held_until__gt=tx.now_us)
    if not held.update(held_until=None):
        return False
    # The key's rows in `orbit_key_backlog` still say that it is held, so they are recomputed.
    changes = KeyChanges()
    changes.of(queue_id, key)
    backlogs.apply(tx, changes)
    return True
