"""Builds the rows of admitted tasks, and hands them to the ledger.

A `Snapshot` is what the transaction has read to decide on its submissions.
"""

from collections.abc import Mapping, Sequence
from functools import partial
from operator import attrgetter
from typing import Any, NamedTuple

from tasks_app import ids
from tasks_app.contract.limits import encode_tags
from tasks_app.contract.task_fields import stored_options
from tasks_app.databases.columns import AUDIT_COLUMNS
from tasks_app.databases.dialect import Query, insert_statement
from tasks_app.databases.transactions import Tx
from tasks_app.domain import audit
from tasks_app.domain.core.ledger import restored
from tasks_app.domain.core.ledger.transitions import Ledger
from tasks_app.domain.core.records.origins import child_origin, new_origin
from tasks_app.domain.core.records.references import reference_of
from tasks_app.domain.core.records.rows import TaskRow
from tasks_app.domain.core.submission import duplicates
from tasks_app.domain.core.submission.admission import Snapshot
from tasks_app.domain.core.submission.registry import Refs, require_refs
from tasks_app.domain.core.submission.values import NewTask
from tasks_app.domain.queries.reads import TaskView
from tasks_app.domain.sequences import sequence_places
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.instants import US_PER_SECOND
from tasks_app.models import Operation
from tasks_app.observability import tallies
from tasks_app.states import NOT_STARTED, EventType, Lane, Policy, RetryMode, TaskState

_Row = Sequence[Any]


class _Rows(NamedTuple):
    key: str
    record: _Row  # the idempotency record, without its id
    task: dict[str, Any]
    audit_entry: _Row


def write_tasks(ledger: Ledger, snapshot: Snapshot, new_tasks: Sequence[NewTask]) -> None:
    """Adds the tasks to the ledger, and cancels the debounced ones that they replace."""
    tx, principal = ledger.tx, snapshot.principal
    if all(new.submission.ignores_quotas for new in new_tasks):
        ledger.checks_limits = False
    refs = require_refs(principal.namespace_id, [new.task for new in new_tasks], snapshot.resource_refs)
    snapshot.merges.debounce_groups.store(tx)
    # This makes SCHEDULED the tasks that are not first in their sequence, so it must precede `_rows_of`.
    places = sequence_places.assign(tx, principal.namespace_id, new_tasks)
    rows = [_rows_of(tx, snapshot, new, refs) for new in new_tasks]
    related = [_records_insert(tx, rows), *_related_inserts(principal, rows, new_tasks), *places]
    added = ledger.add([row.task for row in rows], related)
    if snapshot.merges.debounce_groups.replaced or any(map(_may_move_on_arrival, new_tasks)):
        ledger.write_new_tasks()  # Such a move can read the task's row.
        _move_on_arrival(ledger, snapshot, new_tasks, added)
    tx.after_commit(partial(_count_accepted, new_tasks, refs))


def _may_move_on_arrival(new: NewTask) -> bool:
    follows_restore = bool(new.submission.restored_at or new.submission.recovered_id)
    return new.canceled_by is not None or new.has_expired or follows_restore


def _move_on_arrival(
    ledger: Ledger, snapshot: Snapshot, new_tasks: Sequence[NewTask], inserted: Mapping[str, TaskRow]
) -> None:
    """Changes the state of inserted tasks that are replaced, canceled, expired, or UNKNOWN after a restore.

    One flush counts both a replaced debounced task and its successor, so the new one fits a full queue.
    """
    snapshot.merges.debounce_groups.cancel_replaced(ledger, inserted, snapshot.principal.actor)
    for new in new_tasks:
        if new.canceled_by is not None:
            new.canceled_by.apply(ledger, inserted[new.task.task_id])
    for row in inserted.values():
        if row.state is TaskState.READY and restored.must_not_start(row):
            restored.make_unknown(ledger, row)
    for new in new_tasks:
        row = inserted[new.task.task_id]
        if new.has_expired and row.state in NOT_STARTED:
            ledger.move(row, TaskState.EXPIRED, event=EventType.EXPIRED)


def _records_insert(tx: Tx, rows: Sequence[_Rows]) -> Query:
    # Sorted by key, so that transactions that write the same keys wait at the first of them and do not deadlock.
    by_key = sorted(rows, key=attrgetter("key"))
    # The ids rise in the same order, because rows that arrive out of order leave the primary key's pages half empty.
    records = [(ids.new_id(tx.now_us), *row.record) for row in by_key]
    return insert_statement("orbit_idempotency_record", duplicates.INSERT_COLUMNS, records)


def _related_inserts(principal: Principal, rows: Sequence[_Rows], new_tasks: Sequence[NewTask]) -> list[Query]:
    tasks = [new.task for new in new_tasks]
    statements: list[Query] = [insert_statement("orbit_audit_entry", AUDIT_COLUMNS, [row.audit_entry for row in rows])]
    children = [
        (task.task_id, task.parent_task_id, submission.request.undo or None)
        for submission, task, _ in new_tasks
        if task.parent_task_id is not None
    ]
    if children:
        statements.append(insert_statement("orbit_child", ("child_id", "parent_id", "is_undo"), children))
    tags = [
        (principal.namespace_id, tag, task.task_id, row.task["handler_ref"])
        for task, row in zip(tasks, rows, strict=True)
        for tag in task.tags
    ]
    if tags:
        statements.append(insert_statement("orbit_task_tag", ("namespace_id", "tag", "task_id", "handler_ref"), tags))
    # From `due_at` on, a periodic job checks the task, and erases its sensitive payload once nothing needs it.
    erasures = [(task.task_id, task.created_at + US_PER_SECOND) for task in tasks if task.is_sensitive]
    if erasures:
        statements.append(insert_statement("orbit_erasure", ("task_id", "due_at"), erasures))
    return statements


def _count_accepted(new_tasks: Sequence[NewTask], refs: Refs) -> None:
    for _, task, _ in new_tasks:
        # A replay that inherits steps overrides `handler_ref`. Statistics ignore that, and use the task's handler.
        tallies.count(EventType.ACCEPTED, task.queue_id, refs.handlers[task.handler, task.handler_version])


def _rows_of(tx: Tx, snapshot: Snapshot, new: NewTask, refs: Refs) -> _Rows:
    principal = snapshot.principal
    submission, task, _ = new
    now = tx.now_us
    namespace_id = principal.namespace_id
    operation = submission.operation.value
    actor, reason = submission.actor or principal.actor, submission.reason
    call_digest = duplicates.call_digest_of(submission, principal.policy)
    record = (operation, submission.key, submission.digest, task.task_id, task.queue_id, now, call_digest)
    return _Rows(
        key=submission.key,
        record=(namespace_id, *record),
        task=_task_row(tx, snapshot, new, refs),
        audit_entry=audit.entry(
            tx, actor, operation, "task", task.task_id, namespace_id=namespace_id, reason=reason, revision_after=1
        ),
    )


def _task_row(tx: Tx, snapshot: Snapshot, new: NewTask, refs: Refs) -> dict[str, Any]:
    principal = snapshot.principal
    submission, task, _ = new
    retry = task.retry
    is_on_request = retry.mode == RetryMode.ON_REQUEST
    resource_ref = _resource_ref(task, refs)
    waits_for_key = resource_ref is not None and task.state is TaskState.READY
    return {
        "task_id": task.task_id,
        "namespace_id": principal.namespace_id,
        "application_id": principal.application_id,
        "queue_id": task.queue_id,
        "handler_ref": _handler_ref(new, refs),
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
        "fencing_token": submission.restored_at,  # 0, or the time of a recovery, which is above all earlier tokens.
        "restored_at": submission.restored_at or None,
        "yields": 0,
        "yieldable": True,
        # ON_REQUEST is stored as NEVER with a flag. `retries.mode_of` recombines the two.
        "retry_mode": RetryMode.NEVER if is_on_request else retry.mode,
        "retry_on_request": is_on_request or None,
        "max_attempts": retry.max_attempts,
        "multiplier": retry.multiplier,
        "initial_backoff_ms": retry.initial_backoff_ms,
        "max_backoff_ms": retry.max_backoff_ms,
        "available_at": task.available_at,
        "deadline_at": task.deadline_at,
        "created_at": tx.now_us,
        "updated_at": tx.now_us,
        **stored_options(task),
        "traceparent": submission.traceparent,
        "replayed_from": submission.replayed_from,
        "origin": _origin(tx, snapshot, new),
        "plan_id": task.plan_id,
        "parent_task_id": task.parent_task_id,
        "is_debounced": True if submission.request.debounce is not None else None,
        "follows_id": snapshot.merges.debounce_groups.follows.get(task.task_id),
        "sequence_continues": task.sequence_continues,
        "tags": encode_tags(task.tags),
        "is_sensitive": True if task.is_sensitive else None,
        "expires_in_ms": submission.request.expires_in_ms,
        "reference": reference_of(submission.key) if submission.operation is Operation.TASK_SUBMIT else None,
    }


def _origin(tx: Tx, snapshot: Snapshot, new: NewTask) -> str:
    """Returns the value that identifies the task's work across replays and restores (see `records/origins.py`)."""
    submission, task, _ = new
    parent = snapshot.parents.get(task.parent_task_id or "")
    if parent is None:
        inherited = submission.origin
    else:
        inherited = child_origin(parent, submission.key, task.handler, submission.request.payload)
    if inherited:
        return inherited
    return new_origin(snapshot.principal.namespace_id, submission.operation.value, submission.key, tx.now_us)


def _tier(principal: Principal, task: TaskView) -> int:
    return 0 if principal.policy is Policy.AGED else -task.priority


def _handler_ref(new: NewTask, refs: Refs) -> int:
    return new.submission.handler_ref or refs.handlers[new.task.handler, new.task.handler_version]


def _resource_ref(task: TaskView, refs: Refs) -> int | None:
    return None if task.resource_key is None else refs.resource_keys[task.resource_key]
