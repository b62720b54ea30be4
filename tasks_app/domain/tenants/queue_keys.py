"""Sets the exceptions that one fairness key has to the defaults of its queue.

An *exception* is a key's own weight, running limit, start rate or pause.
"""

from collections.abc import Mapping
from typing import Annotated, Any

from msgspec import UNSET, UnsetType

from tasks_app import limits
from tasks_app.contract.declarations import Name, between, doc, value_faults
from tasks_app.databases.transactions import Tx, run_idempotent_transaction
from tasks_app.domain import audit
from tasks_app.domain.audit import Actor
from tasks_app.domain.fairness import key_settings
from tasks_app.domain.limits.key_gates import KeySettings
from tasks_app.domain.tenants import queues
from tasks_app.domain.tenants.credentials import Principal, authorize
from tasks_app.domain.tenants.queues import Limit, Settings, StartRate
from tasks_app.errors import limit_reached, require_length
from tasks_app.models import FairnessKey
from tasks_app.runtime.hints import Hint, HintKind, publish
from tasks_app.states import Action
from tasks_app.wire.json_fields import error_of

KeyWeight = Annotated[
    int, between(limits.KEY_WEIGHT_MIN, limits.KEY_WEIGHT_MAX), doc("The key's share of the slots. Defaults to 1.")
]


class QueueKeyRequest(Settings):
    key: Name
    weight: KeyWeight | UnsetType = UNSET
    max_running: Annotated[Limit | None | UnsetType, doc("If null, the queue's `key_max_running` applies.")] = UNSET
    start_rate: Annotated[StartRate | None | UnsetType, doc("If null, the queue's `key_start_rate` applies.")] = UNSET
    paused: bool | UnsetType = UNSET


def amend(
    principal: Principal,
    queue_id: str,
    key: str,
    changes: Mapping[str, Any],
    *,
    actor: Actor,
    reason: str | None = None,
) -> None:
    """The changes also apply to tasks that are already queued. Idempotent."""
    require_length("reason", reason, 1, limits.REASON_LENGTH_MAX)
    if error := error_of(value_faults(QueueKeyRequest.of({"key": key, **changes}))):
        raise error

    def run(tx: Tx) -> None:
        caller = authorize(tx, principal, Action.QUEUES_MANAGE)
        queues.get(caller, queue_id)
        # Claims wait for the queue's lock, so count before taking it. Concurrent calls may thus exceed the limit a
        # little.
        exceptions = FairnessKey.objects.filter(queue_id=queue_id, expires_at=None)
        count = exceptions.count()
        queues.get(caller, queue_id, lock=True)
        row = exceptions.filter(fairness_key=key).first()
        before = KeySettings() if row is None else KeySettings(row.weight, row.max_running, row.start_rate, row.paused)
        after = before._replace(**changes)
        if after == before:
            return
        if row is None and count >= (maximum := limits.QUEUE_KEY_EXCEPTIONS_MAX):
            message = f"the queue has {count} keys with exceptions and the limit is {maximum}; reset other keys first"
            raise limit_reached("keys", message, maximum=maximum, current=count)
        key_settings.store(tx, queue_id, key, after)
        action = "queue.change_key"
        if after._replace(paused=before.paused) == before:
            action = "queue.pause_key" if after.paused else "queue.resume_key"
        data = {"key": key, "before": before._asdict(), "after": after._asdict()}
        audit.write(tx, actor, action, "queue", queue_id, namespace_id=caller.namespace_id, reason=reason, data=data)
        # A raised limit or a resumed key may allow tasks to run, so wake the claims that found nothing.
        hint = Hint(HintKind.LIMITS_CHANGED, namespace_id=caller.namespace_id, queue_id=queue_id)
        tx.after_commit(lambda: publish(hint))

    run_idempotent_transaction(run)
