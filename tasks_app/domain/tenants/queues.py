"""Creates, changes, pauses, resumes and reads queues, and sets the exceptions that their fairness keys have.

A deleted queue keeps its row, with `deleted_at` set. Creating a queue with the same name revives that row.

An *exception* is a key's own weight, running limit, start rate or pause.
"""

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Annotated, Any, Final, Self

from django.db.models import F, Q, QuerySet
from msgspec import UNSET, UnsetType
from msgspec.structs import asdict, astuple, replace

from tasks_app import ids, limits
from tasks_app.contract.declarations import Fault, Message, Name, between, choice, doc, printable_fault, value_faults
from tasks_app.contract.limits import ID_AS_QUEUE_NAME
from tasks_app.contract.start_budgets import StartBudget
from tasks_app.contract.task_fields import Priority
from tasks_app.databases.transactions import Tx, run_idempotent_transaction, run_insert_transaction, run_transaction
from tasks_app.domain import audit
from tasks_app.domain.audit import Actor
from tasks_app.domain.fairness import backlogs, key_settings
from tasks_app.domain.fairness.changes import KeyChanges
from tasks_app.domain.limits import count_parts
from tasks_app.domain.limits.key_gates import KeySettings
from tasks_app.domain.limits.quotas import columns_of
from tasks_app.domain.tenants.applications import budget_of
from tasks_app.domain.tenants.credentials import Principal, authorize
from tasks_app.errors import (
    AlreadyExists,
    InvalidArgument,
    NotFound,
    PermissionDenied,
    RevisionConflict,
    first_or_not_found,
    limit_reached,
    require_length,
)
from tasks_app.instants import to_datetime
from tasks_app.models import AuditEntry, FairnessKey, Namespace, Queue
from tasks_app.rules.submission_request import SubmitRequest
from tasks_app.runtime.hints import Hint, HintKind, publish
from tasks_app.states import Action, Policy, RetryPriority
from tasks_app.wire.strict_json import error_of

KEY_LIMITS: Final = ("key_max_running", "key_start_rate")
Limit = Annotated[int, between(0, limits.QUOTA_MAX)]
Weight = Annotated[int, between(limits.QUEUE_WEIGHT_MIN, limits.QUEUE_WEIGHT_MAX)]
RetryPriorityName = Annotated[str, choice(RetryPriority.values), doc("Whether each retry lowers the task's priority.")]

KeyWeight = Annotated[
    int, between(limits.KEY_WEIGHT_MIN, limits.KEY_WEIGHT_MAX), doc("The key's share of the slots. Defaults to 1.")
]


class StartRate(Message):
    starts: Annotated[int, between(1, limits.START_RATE_STARTS_MAX)]
    per_ms: Annotated[int, between(1, limits.START_RATE_PER_MS_MAX)]


class Settings(Message):
    """A request may give only some settings. An omitted one is UNSET, because `null` removes a limit."""

    @classmethod
    def of(cls, changes: Mapping[str, Any]) -> Self:
        """Builds the message, for validation, from the domain's values, in which a start rate is a tuple."""
        return cls(
            **{name: StartRate(*value) if isinstance(value, tuple) else value for name, value in changes.items()}
        )

    def changes(self, *, without: str) -> dict[str, Any]:
        """Returns the settings that were given, as the domain's values, except the member `without`."""
        given = {name: value for name, value in asdict(self).items() if value is not UNSET and name != without}
        return {name: astuple(value) if isinstance(value, StartRate) else value for name, value in given.items()}


class QueueOptions(Settings, kw_only=True):
    max_unfinished: Limit | None | UnsetType = UNSET
    max_running: Limit | None | UnsetType = UNSET
    start_rate: StartRate | None | UnsetType = UNSET
    key_max_running: Annotated[
        Limit | None | UnsetType, doc("The most reserved and running tasks of each fairness key.")
    ] = UNSET
    key_start_rate: Annotated[StartRate | None | UnsetType, doc("The start rate of each fairness key.")] = UNSET
    weight: Weight | UnsetType = UNSET
    default_priority: Priority | None | UnsetType = UNSET
    retry_priority: RetryPriorityName | UnsetType = UNSET


class QueueRequest(QueueOptions):
    name: Name


QUEUE_SETTINGS: Final = QueueOptions.__struct_fields__


@dataclass(frozen=True, slots=True)
class QueueSettings:
    """All settings of a new queue, with their defaults. `QueueOptions` declares them for requests."""

    name: str
    max_unfinished: int | None = None
    max_running: int | None = None
    start_rate: tuple[int, int] | None = None
    weight: int = 1
    default_priority: int | None = None
    retry_priority: str = RetryPriority.KEEP
    key_max_running: int | None = None
    key_start_rate: tuple[int, int] | None = None


def create(principal: Principal, settings: QueueSettings, *, actor: Actor) -> Queue:
    """Creates a queue. If the name is taken, AlreadyExists has the ID of the queue that has it.

    A credential that is confined to a list of queues gets PermissionDenied, because it could not see the new one.
    """

    def run(tx: Tx) -> Queue:
        if authorize(tx, principal, Action.QUEUES_MANAGE).queue_scope is not None:
            raise PermissionDenied("a credential that is restricted to specific queues cannot create a queue")
        # The lock keeps concurrent calls from exceeding the limit.
        namespace = Namespace.objects.select_for_update().get(namespace_id=principal.namespace_id)
        count, maximum = namespace.queues.filter(deleted_at=None).count(), limits.NAMESPACE_QUEUES_MAX
        # The queue is created before the limit is checked, so that a taken name is reported first: clients learn their
        # queue's ID from that error. The error for the limit rolls the new queue back.
        queue = create_in(tx, principal.namespace_id, settings, actor=actor)
        if count >= maximum:
            message = f"the namespace has {count} queues and the limit is {maximum}; use an existing queue"
            raise limit_reached("queues", message, maximum=maximum, current=count)
        return queue

    return run_insert_transaction(run, unique="queue_name_unique")


def create_in(tx: Tx, namespace_id: str, settings: QueueSettings, *, actor: Actor) -> Queue:
    """Unlike `create`, this checks neither a credential nor the limit on queues."""
    namespace = Namespace.objects.get(namespace_id=namespace_id)
    values = {name: getattr(settings, name) for name in QUEUE_SETTINGS}
    _check(QueueRequest.of({"name": settings.name, **values}), Policy(namespace.policy))
    data = {"name": settings.name, **values}
    named = Queue.objects.filter(namespace=namespace, name=settings.name)
    if namesake := named.first():
        if namesake.deleted_at is not None:
            # The locked read checks again that the queue is deleted, in case another call has revived it.
            deleted = named.exclude(deleted_at=None).select_for_update().first()
            if deleted is not None:
                revived = {**values, "paused": False, "pause_reason": None, "deleted_at": None}
                return _write(tx, deleted, revived, "queue.create", actor=actor, data=data)
        raise AlreadyExists.about(
            "name", "is taken", "a queue with this name already exists", queue_id=namesake.queue_id
        )
    # This comes last, because a queue that an earlier release has created under such a name keeps it.
    if ids.is_id(settings.name):
        raise InvalidArgument.field("name", ID_AS_QUEUE_NAME)
    queue = Queue.objects.create(
        queue_id=ids.new_id(tx.now_us),
        namespace=namespace,
        application_id=namespace.application_id,
        name=settings.name,
        created_at=to_datetime(tx.now_us),
        updated_at=to_datetime(tx.now_us),
        **_columns(values, None, tx.now_us),
    )
    audit.write(tx, actor, "queue.create", "queue", queue.pk, namespace_id=namespace_id, revision_after=1, data=data)
    return queue


def change(principal: Principal, queue_id: str, changes: Mapping[str, Any], *, revision: int, actor: Actor) -> Queue:
    """Changes a queue's settings, without affecting admitted tasks. None removes a limit."""
    _check(QueueOptions.of(changes), principal.policy)

    def run(tx: Tx) -> Queue:
        queue = _locked(tx, principal, queue_id)
        if queue.revision != revision:
            raise RevisionConflict.about(
                "revision", "the queue has changed since the given revision", current=str(queue.revision)
            )
        different = {name: value for name, value in changes.items() if getattr(queue, name) != value}
        # A limit is checked against the queue's own row, so the count parts must first be merged into it.
        if any(name in different for name in count_parts.LIMITS):
            count_parts.close(tx, [queue_id])
        return _write(tx, queue, different, "queue.change", actor=actor)

    return run_transaction(run)


def pause(principal: Principal, queue_id: str, *, reason: str | None, actor: Actor) -> Queue:
    """Stops claims and starts, but not running tasks or submits. Repeatable: a new reason replaces the old one."""
    require_length("reason", reason, 1, limits.REASON_LENGTH_MAX)

    def run(tx: Tx) -> Queue:
        queue = _locked(tx, principal, queue_id)
        changes: dict[str, Any] = {} if queue.paused else {"paused": True, "pause_reason": None}
        if reason is not None and reason != queue.pause_reason:
            changes["pause_reason"] = reason
        return _write(tx, queue, changes, "queue.pause", actor=actor, reason=reason)

    return run_transaction(run)


def resume(principal: Principal, queue_id: str, *, actor: Actor) -> Queue:
    def run(tx: Tx) -> Queue:
        queue = _locked(tx, principal, queue_id)
        changes = {"paused": False, "pause_reason": None} if queue.paused else {}
        return _write(tx, queue, changes, "queue.resume", actor=actor)

    return run_transaction(run)


def mark_deleted(tx: Tx, queue: Queue, *, actor: Actor, reason: str | None) -> Queue:
    """Deletes a locked and empty queue, with the exceptions and holds of its keys."""
    # A key's row has no expiry if it has settings. The rows that only track a key's start rate expire by themselves.
    FairnessKey.objects.filter(Q(expires_at=None) | Q(held_until__isnull=False), queue_id=queue.queue_id).delete()
    changes = {
        "deleted_at": to_datetime(tx.now_us),
        "max_unfinished": 0,  # This refuses a submission that has already read the queue.
        "start_rate": None,
        "paused": False,
        "pause_reason": None,
        "has_restricted_keys": False,
        "held_until": None,
    }
    data = {name: getattr(queue, name) for name in ("name", *QUEUE_SETTINGS)}
    return _write(tx, queue, changes, "queue.delete", actor=actor, reason=reason, data=data)


def _locked(tx: Tx, principal: Principal, queue_id: str) -> Queue:
    return get(authorize(tx, principal, Action.QUEUES_MANAGE), queue_id, lock=True)


def _write(
    tx: Tx,
    queue: Queue,
    changes: Mapping[str, Any],
    action: str,
    *,
    actor: Actor,
    reason: str | None = None,
    data: dict[str, Any] | None = None,
) -> Queue:
    if not changes:
        return queue
    before = {name: getattr(queue, name) for name in changes}
    columns = _columns(changes, budget_of(queue), tx.now_us)
    Queue.objects.filter(queue_id=queue.queue_id).update(
        **columns, revision=F("revision") + 1, updated_at=to_datetime(tx.now_us)
    )
    audit.write(
        tx, actor, action, "queue", queue.queue_id, namespace_id=queue.namespace_id, reason=reason,
        revision_before=queue.revision, revision_after=queue.revision + 1,
        data=data or {"before": before, "after": dict(changes)},
    )  # fmt: skip
    if any(name in changes for name in KEY_LIMITS):
        key_settings.reopen_all(tx, queue.queue_id)
    # A raised limit or a resumed queue may allow tasks to run, so wake the claims that found nothing.
    hint = Hint(HintKind.LIMITS_CHANGED, namespace_id=queue.namespace_id, queue_id=queue.queue_id)
    tx.after_commit(lambda: publish(hint))
    queue.refresh_from_db()
    return queue


def _columns(settings: Mapping[str, Any], budget: StartBudget | None, now_us: int) -> dict[str, Any]:
    columns = columns_of(settings, budget, now_us)
    if "key_start_rate" in columns:
        starts, per_ms = columns.pop("key_start_rate") or (None, None)
        columns.update(key_start_rate_starts=starts, key_start_rate_per_ms=per_ms)
    return columns


def _check(options: QueueOptions, policy: Policy) -> None:
    faults = value_faults(options)
    if policy == Policy.AGED and not faults:
        defaults = {"weight": 1, "default_priority": None, "retry_priority": RetryPriority.KEEP}
        changed = [name for name, default in defaults.items() if getattr(options, name) not in (UNSET, default)]
        faults = [Fault(name, "is allowed only in a STRICT namespace") for name in changed]
    if error := error_of(faults):
        raise error


def get(principal: Principal, queue_id: str, *, lock: bool = False) -> Queue:
    """Returns a queue in the principal's scope. A deleted one can be read, but locking it raises NotFound."""
    rows = Queue.objects.filter(queue_id=queue_id, namespace_id=principal.namespace_id)
    queue = first_or_not_found(rows.select_for_update() if lock else rows, "no such queue", field="queue_id")
    principal.require_queue(queue_id)
    if lock and queue.deleted_at is not None:
        raise queue_deleted()
    return queue


def ids_of(principal: Principal, queues: Iterable[str]) -> dict[str, str]:
    """Returns the ID for each queue's name or ID. An unknown name gets `NO_ID`, and so behaves like an unknown ID.

    Text in the form of an ID is not looked up. A deleted queue keeps its name, so a repeated request finds the same ID.
    """
    found = {queue: queue if ids.is_id(queue) else ids.NO_ID for queue in queues}
    names = [queue for queue, queue_id in found.items() if queue != queue_id]
    if names:
        named = Queue.objects.filter(namespace_id=principal.namespace_id, name__in=names)
        found.update(named.values_list("name", "queue_id"))
    return found


def id_of(principal: Principal, queue: str, *, field: str = "queue") -> str:
    queue_id = ids_of(principal, [queue])[queue]
    if queue_id == ids.NO_ID:
        raise NotFound.about(field, "no such queue", "no such queue")
    return queue_id


def with_ids(principal: Principal, requests: Sequence[SubmitRequest]) -> list[SubmitRequest]:
    """Fills in each request's `queue_id`. An unknown queue is refused later."""
    found = ids_of(principal, {request.queue for request in requests if request.queue is not None})
    return [
        request if request.queue is None else replace(request, queue_id=found[request.queue]) for request in requests
    ]


def queue_deleted(field: str = "queue_id") -> NotFound:
    """Relays recognize this error by the detail `deleted`."""
    return NotFound.about(field, "was deleted", "the queue was deleted; create it again to use it", deleted=True)


def page(
    principal: Principal, *, limit: int, after: str | None, name: str | None = None
) -> tuple[list[Queue], str | None]:
    queues = Queue.objects.filter(namespace_id=principal.namespace_id, deleted_at=None, queue_id__gt=after or "")
    if name is not None:
        queues = queues.filter(name=name)
    if principal.queue_scope is not None:
        queues = queues.filter(queue_id__in=principal.queue_scope)
    rows = list(queues.order_by("queue_id")[: limit + 1])
    continue_after = rows[limit - 1].queue_id if len(rows) > limit else None
    return rows[:limit], continue_after


def lift_hold(principal: Principal, queue_id: str, key: str | None = None, *, actor: Actor) -> Queue:
    """Ends the hold of a fairness key, or else the queue's own. Snoozed tasks keep their times."""
    if key is not None and (fault := printable_fault(key, length_max=limits.NAME_LENGTH_MAX)):
        raise InvalidArgument.field("key", fault)

    def run(tx: Tx) -> Queue:
        queue = get(authorize(tx, principal, Action.QUEUES_MANAGE), queue_id, lock=True)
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
    # Claims read the key's hold from `orbit_key_backlog`, so its rows there are recomputed.
    changes = KeyChanges()
    changes.of(queue_id, key)  # marks the key as changed
    backlogs.apply(tx, changes)
    return True


class QueueKeyRequest(Settings):
    key: Name
    weight: KeyWeight | UnsetType = UNSET
    max_running: Annotated[Limit | None | UnsetType, doc("If null, the queue's `key_max_running` applies.")] = UNSET
    start_rate: Annotated[StartRate | None | UnsetType, doc("If null, the queue's `key_start_rate` applies.")] = UNSET
    paused: bool | UnsetType = UNSET


def amend_key(
    principal: Principal,
    queue_id: str,
    key: str,
    changes: Mapping[str, Any],
    *,
    actor: Actor,
    reason: str | None = None,
) -> None:
    """Changes a key's exceptions, also for tasks that are already queued.

    It is idempotent, except that pausing a paused key records a new reason.
    """
    require_length("reason", reason, 1, limits.REASON_LENGTH_MAX)
    if error := error_of(value_faults(QueueKeyRequest.of({"key": key, **changes}))):
        raise error

    def run(tx: Tx) -> None:
        caller = authorize(tx, principal, Action.QUEUES_MANAGE)
        get(caller, queue_id)
        # Only the rows with exceptions have no expiry. Claims wait for the queue's lock, so count before taking it.
        # Concurrent calls may thus exceed the limit a little.
        exceptions = FairnessKey.objects.filter(queue_id=queue_id, expires_at=None)
        count = exceptions.count()
        get(caller, queue_id, lock=True)
        row = exceptions.filter(fairness_key=key).first()
        before = KeySettings() if row is None else KeySettings(row.weight, row.max_running, row.start_rate, row.paused)
        after = before._replace(**changes)
        pauses = key_history(queue_id, key, "queue.pause_key")
        has_new_reason = changes.get("paused") and reason is not None and not audit.is_repeat(pauses, actor, reason)
        if after == before and not has_new_reason:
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


def key_history(queue_id: str, key: str, *actions: str) -> QuerySet[AuditEntry]:
    """Returns a key's audit entries with these actions, newest first."""
    return audit.history(queue_id, *actions).filter(audit.about_key(key))


def key_pause_reason(queue_id: str, key: str) -> str | None:
    """Returns the reason that was last given for a paused key's pause, while the audit log has it."""
    entries = key_history(queue_id, key, "queue.pause_key", "queue.change_key")
    for action, reason, data in entries.values_list("action", "reason", "data").iterator():
        # One request can pause a key and change its other settings.
        if action == "queue.pause_key" or not json.loads(data or "")["before"]["paused"]:
            return reason
    return None
