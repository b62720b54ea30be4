"""Builds and inserts the rows of the tasks that `admission.py` has admitted."""

import json
from collections import Counter
from collections.abc import Sequence
from operator import attrgetter
from typing import Any, NamedTuple

from tasks_app import ids
from tasks_app.databases.columns import AUDIT_COLUMNS, EVENT_COLUMNS, RECORD_COLUMNS, TASK_INSERT_COLUMNS
from tasks_app.databases.dialect import Query, insert_statement
from tasks_app.databases.transactions import Tx
from tasks_app.domain import audit
from tasks_app.domain.fairness import backlogs
from tasks_app.domain.fairness.changes import Group, KeyChanges
from tasks_app.domain.limits import quotas, resource_keys
from tasks_app.domain.tasks import restored
from tasks_app.domain.tasks.origins import child_origin, new_origin
from tasks_app.domain.tasks.reads import TaskView
from tasks_app.domain.tasks.references import reference_of
from tasks_app.domain.tasks.rows import lock
from tasks_app.domain.tasks.submission.admission import Snapshot
from tasks_app.domain.tasks.submission.bursts import Bursts
from tasks_app.domain.tasks.submission.registry import References, require_references
from tasks_app.domain.tasks.submission.values import NewTask
from tasks_app.domain.tasks.transitions import Ledger
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.models import Operation
from tasks_app.observability import tallies
from tasks_app.runtime.hints import Hint, HintKind, publish
from tasks_app.states import NOT_STARTED, EventType, Lane, Policy, TaskState

_Row = Sequence[Any]


class _Rows(NamedTuple):
    """The rows that one new task adds."""

    key: str
    record: _Row  # without its id
    task: _Row
    event: _Row
    audit_entry: _Row


def write_tasks(tx: Tx, snapshot: Snapshot, new_tasks: Sequence[NewTask]) -> None:
    """Inserts the tasks, cancels the debounced tasks that they replace, and runs their `after_insert` hooks.

    Raises Unregistered at the first use of a handler or resource key, and KeyTaken after a race for a debounce key.
    """
    principal, bursts = snapshot.principal, snapshot.bursts
    references = require_references(principal.namespace_id, [new.task for new in new_tasks], snapshot.resource_refs)
    bursts.store(tx)
    rows = [_rows_of(tx, principal, new, references, _origin(tx, snapshot, new)) for new in new_tasks]
    if bursts.replaced or any(new.canceled_by or new.has_expired or _follows_restore(new) for new in new_tasks):
        _insert_and_move(tx, principal, new_tasks, rows, references, bursts)
    else:
        _insert_tasks(tx, principal, new_tasks, rows, references)
    for submission, task, _ in new_tasks:
        if submission.after_insert is not None:
            submission.after_insert(tx, task)


def _follows_restore(new: NewTask) -> bool:
    return bool(new.submission.fencing_token or new.submission.recovered_id)


def _insert_tasks(
    tx: Tx, principal: Principal, new_tasks: Sequence[NewTask], rows: Sequence[_Rows], references: References
) -> None:
    """Inserts the tasks with one statement per table, and updates the quota counters. Raises if a quota is exceeded."""
    tasks = [new.task for new in new_tasks]
    task_inserts = _task_inserts(tx, rows)
    related_inserts = _related_inserts(rows, tasks)
    counter_updates, check_quotas = quotas.counter_statements(
        {queue_id: (count, 0) for queue_id, count in Counter(task.queue_id for task in tasks).items()},
        {principal.application_id: (len(tasks), 0)},
    )

    resource_changes = _resource_key_changes(new_tasks, references)
    fairness_changes = _fairness_key_changes(principal, new_tasks, references)
    pending = task_inserts + related_inserts
    # Keys are read after the tasks exist, while they are locked. This takes extra round trips.
    if resource_changes:
        tx.script(pending)
        fairness_changes.note_opened(resource_keys.settle(tx, resource_changes))
        pending = []
    if fairness_changes:
        queue_ids = {task.queue_id for task in tasks}
        _, pending = backlogs.settle(tx, fairness_changes, task_writes=pending, also_lock=queue_ids)
    row_counts = tx.script([*pending, *counter_updates])
    check_quotas(row_counts[len(pending) :])

    tx.after_commit(lambda: _notify(principal, new_tasks, references))


def _insert_and_move(
    tx: Tx,
    principal: Principal,
    new_tasks: Sequence[NewTask],
    rows: Sequence[_Rows],
    references: References,
    bursts: Bursts,
) -> None:
    """Like `_insert_tasks`, but also cancels replaced debounced tasks, and new tasks that a bulk cancel covers.

    One ledger counts both changes, so a replacement fits in a full queue. `_insert_tasks` is faster without a ledger.
    A task that may have run before a restore, and must not run twice, becomes UNKNOWN.
    One whose deadline passed in an outbox becomes EXPIRED.
    """
    ledger = Ledger(tx, checks_limits=not all(new.submission.recovered_id for new in new_tasks))
    tasks = [new.task for new in new_tasks]
    tx.script(_task_inserts(tx, rows))
    for statement in _related_inserts(rows, tasks):
        ledger.also(*statement)
    inserted = lock(tx, [task.task_id for task in tasks])
    for task in inserted.values():
        ledger.add(task)
    tx.after_commit(lambda: _notify(principal, new_tasks, references))
    bursts.cancel_replaced(ledger, inserted, principal.actor)
    for new in new_tasks:
        if (order := new.canceled_by) is not None:
            row, data = inserted[new.task.task_id], {"reason": order.reason} if order.reason else None
            ledger.move(row, TaskState.CANCELED, event=EventType.CANCELED, data=data)
            ledger.write_audit(order.actor, "task.cancel", row, revision=row.revision - 1, reason=order.reason)
    for row in inserted.values():
        if row.state is TaskState.READY and restored.must_not_start(row):
            restored.make_unknown(ledger, row)
    for row in (inserted[new.task.task_id] for new in new_tasks if new.has_expired):
        if row.state in NOT_STARTED:
            ledger.move(row, TaskState.EXPIRED, event=EventType.EXPIRED)
    ledger.flush()


def _task_inserts(tx: Tx, rows: Sequence[_Rows]) -> list[Query]:
    """Returns the statements that insert the idempotency records and the tasks."""
    # Sorted by key, so that transactions that write the same keys wait at the first of them and do not deadlock.
    by_key = sorted(rows, key=attrgetter("key"))
    # The ids rise in the same order, because rows that arrive out of order leave the primary key's pages half empty.
    records = [(ids.new_id(tx.now_us), *row.record) for row in by_key]
    return [
        insert_statement("orbit_idempotency_record", RECORD_COLUMNS, records),
        insert_statement("orbit_task", TASK_INSERT_COLUMNS, [row.task for row in rows]),
    ]


def _related_inserts(rows: Sequence[_Rows], tasks: Sequence[TaskView]) -> list[Query]:
    """Returns the statements that insert the events, the audit entries and the links to parent tasks."""
    events = [row.event for row in rows]
    entries = [row.audit_entry for row in rows]
    statements: list[Query] = [
        insert_statement("orbit_event", EVENT_COLUMNS, events),
        insert_statement("orbit_audit_entry", AUDIT_COLUMNS, entries),
    ]
    children = [(task.task_id, task.parent_task_id) for task in tasks if task.parent_task_id is not None]
    if children:
        statements.append(insert_statement("orbit_child", ("child_id", "parent_id"), children))
    return statements


def _resource_key_changes(new_tasks: Sequence[NewTask], references: References) -> resource_keys.Changes:
    """Returns the resource keys that the new ready tasks wait for."""
    changes = resource_keys.Changes()
    for new in new_tasks:
        resource_ref = _resource_ref(new.task, references)
        if new.task.state is TaskState.READY and resource_ref is not None:
            changes.note(resource_ref, held=0, group=(new.task.queue_id, _handler_ref(new, references)))
    return changes


def _fairness_key_changes(principal: Principal, new_tasks: Sequence[NewTask], references: References) -> KeyChanges:
    """Returns the queues that get tasks with a fairness key, and the keys that get a claimable task."""
    changes = KeyChanges()
    for new in new_tasks:
        task = new.task
        if task.fairness_key is None:
            continue
        changes.note_new_task(task.queue_id)
        if task.state is TaskState.READY and task.resource_key is None:
            group = Group(Lane.OPEN.value, _handler_ref(new, references), _tier(principal, task))
            changes.note_claimable(task.queue_id, task.fairness_key, group)
    return changes


def _notify(principal: Principal, new_tasks: Sequence[NewTask], references: References) -> None:
    """Notifies the scheduler of the ready tasks, and counts all tasks in the statistics."""
    hints = [
        Hint(
            HintKind.WORK_ADDED,
            namespace_id=principal.namespace_id,
            queue_id=new.task.queue_id,
            task_id=new.task.task_id,
            handler_ref=_handler_ref(new, references),
            priority=new.task.priority,
        )
        for new in new_tasks
        if new.task.state is TaskState.READY and new.canceled_by is None and not new.has_expired
    ]
    publish(*hints)
    for _, task, _ in new_tasks:
        # Statistics use the registered handler, even if the submission overrides its reference.
        tallies.count(EventType.ACCEPTED, task.queue_id, references.handlers[task.handler, task.handler_version])


def _rows_of(tx: Tx, principal: Principal, new: NewTask, references: References, origin: str) -> _Rows:
    submission, task, _ = new
    now = tx.now_us
    namespace_id = principal.namespace_id
    operation = submission.operation.value
    actor, reason = submission.actor or principal.actor, submission.reason
    record = (operation, submission.key, submission.digest, task.task_id, task.queue_id, now)
    event_data = json.dumps({"priority": task.priority})
    event = (task.task_id, task.queue_id, EventType.ACCEPTED.value, 1, str(task.state), now, event_data)
    return _Rows(
        key=submission.key,
        record=(namespace_id, *record),
        task=_task_row(tx, principal, new, references, origin),
        event=(ids.new_id(now), namespace_id, *event),
        audit_entry=audit.entry(
            tx, actor, operation, "task", task.task_id, namespace_id=namespace_id, reason=reason, revision_after=1
        ),
    )


def _task_row(tx: Tx, principal: Principal, new: NewTask, references: References, origin: str) -> _Row:
    submission, task, _ = new
    retry = task.retry
    resource_ref = _resource_ref(task, references)
    waits_for_key = resource_ref is not None and task.state is TaskState.READY
    columns = {
        "task_id": task.task_id,
        "namespace_id": principal.namespace_id,
        "application_id": principal.application_id,
        "queue_id": task.queue_id,
        "handler_ref": _handler_ref(new, references),
        "resource_ref": resource_ref,
        "payload_version": task.payload_version,
        "payload": task.payload,
        "priority": task.priority,
        "tier": _tier(principal, task),
        "state": str(task.state),
        "revision": 1,
        "lane": (Lane.HELD if waits_for_key else Lane.OPEN).value,
        "attempts": 0,
        "losses": 0,
        "fencing_token": submission.fencing_token,
        "yields": 0,
        "yieldable": True,
        "retry_mode": retry.mode,
        "max_attempts": retry.max_attempts,
        "multiplier": retry.multiplier,
        "initial_backoff_ms": retry.initial_backoff_ms,
        "max_backoff_ms": retry.max_backoff_ms,
        "available_at": task.available_at,
        "deadline_at": task.deadline_at,
        "created_at": tx.now_us,
        "updated_at": tx.now_us,
        "attempt_timeout_ms": task.attempt_timeout_ms,
        "traceparent": submission.traceparent,
        "replayed_from": submission.replayed_from,
        "origin": origin,
        "plan_id": task.plan_id,
        "parent_task_id": task.parent_task_id,
        "fairness_key": task.fairness_key,
        "unique_key": task.unique_key,
        "expires_in_ms": submission.request.expires_in_ms,
        "reference": reference_of(submission.key) if submission.operation is Operation.TASK_SUBMIT else None,
    }
    return [columns[name] for name in TASK_INSERT_COLUMNS]


def _origin(tx: Tx, snapshot: Snapshot, new: NewTask) -> str:
    submission, task, _ = new
    parent = snapshot.parents.get(task.parent_task_id or "")
    inherited = (
        submission.origin
        if parent is None
        else child_origin(parent, submission.key, task.handler, submission.request.payload)
    )
    return inherited or new_origin(
        snapshot.principal.namespace_id, submission.operation.value, submission.key, tx.now_us
    )


def _tier(principal: Principal, task: TaskView) -> int:
    return 0 if principal.policy is Policy.AGED else -task.priority


def _handler_ref(new: NewTask, references: References) -> int:
    return new.submission.handler_ref or references.handlers[new.task.handler, new.task.handler_version]


def _resource_ref(task: TaskView, references: References) -> int | None:
    return None if task.resource_key is None else references.resource_keys[task.resource_key]
