"""Changes the state of an intent. No other module does.

The caller has locked the intent in this transaction. Each update is still guarded by the operation id and the state
that were read, and its row count is checked. Every change of state writes an audit entry.
"""

import json
from collections import defaultdict
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from django.db import Error
from django.db.models import QuerySet

from lifecycle_app import evidence, wakeups
from lifecycle_app.domain import metering, notifications
from lifecycle_app.domain.ownership import Owner
from lifecycle_app.limits import batches
from lifecycle_app.models import Delivery, Favorite, LifecycleTask, OperationIntent
from lifecycle_app.states import NOT_CERTAIN, RELEASED, TRANSITIONS, DisplayStatus, IntentState
from tasks_app import ids
from tasks_app.databases.transactions import CommitOutcomeUnknown, Tx
from tasks_app.domain import audit
from tasks_app.instants import from_datetime, to_datetime

OBJECT_TYPE = "operation"
NO_OWNER = "-"  # the `owner_node_id` of an intent that `adopt` made: no process calls the upstream for it
DATABASE_ERRORS = (Error, CommitOutcomeUnknown)


class IllegalMove(Exception):
    """A transition that the state table does not allow."""


class StaleGuard(Exception):
    """A guarded update missed a row although it was locked."""


@dataclass(frozen=True)
class AuditContext:
    actor: audit.Actor
    action: str
    reason: str | None = None
    data: dict[str, Any] = field(default_factory=dict)


def lock_intent(namespace_id: str, gid: int) -> OperationIntent | None:
    """Take this lock before any other."""
    return OperationIntent.objects.of(namespace_id, gid).select_for_update().first()


def lock_generation(
    namespace_id: str, gid: int, operation_id: str, states: Collection[IntentState]
) -> OperationIntent | None:
    """Locks the intent. Returns None unless it still has this operation id and one of these states."""
    intent = lock_intent(namespace_id, gid)
    return intent if intent and intent.operation_id == operation_id and intent.state in states else None


def lock_task(intent: OperationIntent) -> LifecycleTask:
    return LifecycleTask.objects.select_for_update().get(pk=intent.task_id)


def reserve(
    tx: Tx,
    task: LifecycleTask,
    tombstone: OperationIntent | None,
    context: AuditContext,
    *,
    operation_id: str,
    owner: Owner,
) -> None:
    """Starts a generation. A gid's tombstone is reused, and its old values are kept in the column `tombstone` until the
    outcome is certain, so that `release` can restore them.
    """
    columns = {"operation_id": operation_id, "owner_node_id": owner.node_id, "owner_incarnation": owner.incarnation}
    if tombstone is None:
        _insert(tx, task, context, state=IntentState.RESERVED, **columns)
        return
    previous_generation = {
        "operation_id": tombstone.operation_id,
        "delete_operation_id": tombstone.delete_operation_id,
        "last_revision": tombstone.last_revision,
        "legacy": tombstone.legacy,
        "quantity": tombstone.quantity,
        "created_at": from_datetime(tombstone.created_at),
        "submitted_at": tombstone.submitted_at and from_datetime(tombstone.submitted_at),
    }
    reset = {"delete_operation_id": None, "last_revision": 0, "legacy": False, "evidence": None, "submitted_at": None}
    fresh = {"task_id": task.task_id, "tombstone": json.dumps(previous_generation), "created_at": task.created_at}
    move(tx, tombstone, IntentState.RESERVED, context, **columns, **reset, **fresh)


def adopt(tx: Tx, task: LifecycleTask, *, operation_id: str | None = None) -> OperationIntent:
    """Creates the intent of an imported row that the caller has locked. It counts as submitted, and adds no usage."""
    return _insert(
        tx,
        task,
        AuditContext(audit.SYSTEM, "operation.adopt"),
        state=IntentState.SUBMITTED,
        operation_id=operation_id or ids.new_id(tx.now_us),
        legacy=True,
        owner_node_id=NO_OWNER,
        # The column needs an id although there is no owner, so it gets the lowest id of the row's creation time.
        owner_incarnation=ids.id_floor(from_datetime(task.created_at)),
        submitted_at=task.created_at,
    )


def mark_submitted(tx: Tx, intent: OperationIntent, context: AuditContext) -> None:
    task = lock_task(intent)
    move(tx, intent, IntentState.SUBMITTED, context, submitted_at=to_datetime(tx.now_us), tombstone=None)
    set_status(tx, intent, task, DisplayStatus.SUBMITTED, delivery=Delivery.WAITING)
    metering.record_usage(tx, intent, task)


def mark_unknown(
    tx: Tx, intent: OperationIntent, kind: evidence.Kind, facts: evidence.Facts, context: AuditContext
) -> None:
    add_evidence(tx, intent, kind, facts)
    if intent.state != IntentState.UNKNOWN:
        move(tx, intent, IntentState.UNKNOWN, context)
        set_status(tx, intent, lock_task(intent), DisplayStatus.SUBMIT_UNKNOWN)


def release(tx: Tx, intent: OperationIntent, context: AuditContext) -> None:
    """Removes a generation and its row, and restores the previous generation's tombstone, if any."""
    if intent.state not in NOT_CERTAIN:
        raise IllegalMove(f"an intent in state {intent.state} cannot be released")
    _remove_task(intent)
    # The audit entry comes before the intent changes, because it refers to the generation being removed.
    write_audit(tx, intent, context, before=intent.state, after=None)
    # Announce the release only if subscribers know the generation. RESERVED and SUBMITTING notify nobody.
    is_announced = intent.state == IntentState.UNKNOWN
    if is_announced:
        notifications.add(tx, [(intent, RELEASED)])
    if intent.tombstone is None:
        deleted_count, _by_model = _as_read(intent).delete()
        _require_matched(deleted_count)
    else:
        previous = json.loads(intent.tombstone)
        update(tx, intent, state=IntentState.DELETED, task_id=None, tombstone=None, evidence=None, **previous)
        if is_announced:  # `intent` is the previous generation again, so announce its state as well.
            notifications.add(tx, [(intent, IntentState.DELETED)])


def mark_deleted(tx: Tx, intent: OperationIntent, context: AuditContext) -> None:
    Favorite.objects.of(intent.namespace_id, intent.gid).delete()
    _remove_task(intent)
    move(tx, intent, IntentState.DELETED, context, task_id=None)
    notifications.add(tx, [(intent, IntentState.DELETED)])


def move(tx: Tx, intent: OperationIntent, to: IntentState, context: AuditContext, **columns: Any) -> None:
    before = IntentState(intent.state)
    if to not in TRANSITIONS[before]:
        raise IllegalMove(f"{before} -> {to}")
    update(tx, intent, state=to, **columns)
    write_audit(tx, intent, context, before=before, after=to)


def add_evidence(tx: Tx, intent: OperationIntent, kind: evidence.Kind, facts: evidence.Facts) -> None:
    update(tx, intent, evidence=evidence.with_entry(intent.evidence, kind, tx.now_us, facts))


def update(tx: Tx, intent: OperationIntent, **columns: Any) -> None:
    _save(tx, intent, _as_read(intent), columns)


def set_status(tx: Tx, intent: OperationIntent, task: LifecycleTask, status: DisplayStatus, **columns: Any) -> None:
    """Updates the intent's row, and announces the status if it has changed."""
    is_new = task.status != status
    # WAITING means that a command has yet to be delivered to a storage node.
    if columns.get("delivery") is Delivery.WAITING:
        columns |= {"sent_connection_id": None, "sent_at": None}
        tx.after_commit(wakeups.DELIVER.set)
    _save(tx, task, LifecycleTask.objects.filter(pk=task.pk, status=task.status), {"status": status, **columns})
    if is_new:
        notifications.add(tx, [(intent, status)])


def write_audit(tx: Tx, intent: OperationIntent, context: AuditContext, **data: Any) -> None:
    data = {"operation_id": intent.operation_id, **data, **context.data}
    details = {"namespace_id": intent.namespace_id, "reason": context.reason, "data": data}
    audit.write(tx, context.actor, context.action, OBJECT_TYPE, str(intent.gid), **details)


class _ReportedRow(NamedTuple):
    intent: OperationIntent
    task: LifecycleTask
    revision_before: int
    status_before: str


class ReportedRows:
    """Collects the changes of one report and writes them in bulk.

    A storage node that reconnects reports all its rows at once. That is one transaction, which may block others, so it
    uses a few statements in total instead of a few per row.
    """

    def __init__(self) -> None:
        self._rows: dict[int, _ReportedRow] = {}
        self._notifications: list[tuple[OperationIntent, str]] = []

    def move(
        self, intent: OperationIntent, task: LifecycleTask, status: DisplayStatus, progress: int, last_revision: int
    ) -> None:
        """Notes one entry of the report. The objects change at once, so that later entries see the new values."""
        self._rows.setdefault(task.gid, _ReportedRow(intent, task, intent.last_revision, task.status))
        if task.status != status:
            self._notifications.append((intent, status))
        intent.last_revision = last_revision
        task.status = status
        task.progress = progress

    def write(self, tx: Tx, storage_node_id: str) -> None:
        self._write_intents(tx)
        self._write_tasks(tx, storage_node_id)
        # The changes of these gids cancel out, so the report may be a repeat that needs no notification.
        unchanged = {gid for gid, row in self._rows.items() if row.task.status == row.status_before}
        notifications.add(tx, self._notifications, unchanged_gids=unchanged)

    def _write_intents(self, tx: Tx) -> None:
        keys_by_change: defaultdict[tuple[str, int | None], list[str]] = defaultdict(list)
        for row in self._rows.values():
            new_revision = None if row.intent.last_revision == row.revision_before else row.intent.last_revision
            keys_by_change[row.intent.state, new_revision].append(row.intent.pk)
        for (state, new_revision), keys in keys_by_change.items():
            revision = {} if new_revision is None else {"last_revision": new_revision}
            _update_all(OperationIntent.objects.filter(state=state), keys, updated_at=tx.now_us, **revision)

    def _write_tasks(self, tx: Tx, storage_node_id: str) -> None:
        keys_by_change: defaultdict[tuple[str, str, int], list[str]] = defaultdict(list)
        for row in self._rows.values():
            keys_by_change[row.status_before, row.task.status, row.task.progress].append(row.task.pk)
        # The storage node has reported these downloads, so their commands need not be sent again.
        settled = {"delivery": Delivery.SETTLED, "storage_node_id": storage_node_id, "updated_at": tx.now_us}
        for (status_before, status, progress), keys in keys_by_change.items():
            guarded_query = LifecycleTask.objects.filter(status=status_before)
            _update_all(guarded_query, keys, status=status, progress=progress, **settled)


def _insert(tx: Tx, task: LifecycleTask, context: AuditContext, **columns: Any) -> OperationIntent:
    intent = OperationIntent.objects.create(
        intent_id=ids.new_id(tx.now_us),
        namespace_id=task.namespace_id,
        gid=task.gid,
        task=task,
        created_at=task.created_at,
        updated_at=to_datetime(tx.now_us),
        **columns,
    )
    write_audit(tx, intent, context, before=None, after=intent.state)
    return intent


def _remove_task(intent: OperationIntent) -> None:
    _require_matched(LifecycleTask.objects.filter(pk=intent.task_id, gid=intent.gid).delete()[0])


def _as_read(intent: OperationIntent) -> QuerySet[OperationIntent]:
    return OperationIntent.objects.filter(pk=intent.pk, operation_id=intent.operation_id, state=intent.state)


def _save(tx: Tx, row: OperationIntent | LifecycleTask, guarded_query: QuerySet[Any], columns: dict[str, Any]) -> None:
    columns["updated_at"] = to_datetime(tx.now_us)
    _require_matched(guarded_query.update(**columns))
    for name, value in columns.items():
        setattr(row, name, value)


def _update_all(guarded_query: QuerySet[Any], keys: list[str], **columns: Any) -> None:
    for batch in batches(keys):
        _require_matched(guarded_query.filter(pk__in=batch).update(**columns), len(batch))


def _require_matched(matched: int, expected: int = 1) -> None:
    if matched != expected:
        raise StaleGuard("a lifecycle row changed while it was locked")
