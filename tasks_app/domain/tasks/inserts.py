"""Builds and inserts the rows of the tasks that `submission.py` has accepted."""

import json
from collections import Counter
from collections.abc import Mapping, Sequence
from operator import itemgetter
from typing import Any, NamedTuple

from tasks_app import ids
from tasks_app.databases.columns import AUDIT_COLUMNS, EVENT_COLUMNS, RECORD_COLUMNS, TASK_INSERT_COLUMNS
from tasks_app.databases.transactions import Tx, insert_statement
from tasks_app.domain import audit
from tasks_app.domain.audit import Actor
from tasks_app.domain.limits import quotas, resource_keys
from tasks_app.domain.tasks.reads import TaskView
from tasks_app.domain.tasks.registry import Handler
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.models import Operation
from tasks_app.observability import tallies
from tasks_app.runtime.hints import Hint, HintKind, publish
from tasks_app.states import EventType, Lane, Policy, TaskState

_Row = Sequence[Any]


class NewTask(NamedTuple):
    """An accepted task, with the other values that its rows need."""

    task: TaskView
    operation: Operation
    key: str  # the idempotency key
    digest: bytes
    actor: Actor
    traceparent: str | None
    replayed_from: str | None
    handler_ref: int
    resource_ref: int | None


def insert_tasks(tx: Tx, principal: Principal, new_tasks: Sequence[NewTask], handlers: Mapping[Handler, int]) -> None:
    """Inserts the tasks with one statement per table, and updates the quota counters.

    `handlers` are the registered references of the tasks' handlers, under which the tasks are counted in statistics.
    """
    tasks = [new.task for new in new_tasks]
    waiting = resource_keys.Changes()
    hints: list[Hint] = []
    rows = []
    for new in new_tasks:
        task, handler_ref, resource_ref = new.task, new.handler_ref, new.resource_ref
        rows.append(_rows_of(tx, principal, new))
        if task.state is TaskState.READY:
            if resource_ref is not None:
                waiting.note(resource_ref, held=0, group=(task.queue_id, handler_ref))
            hints.append(
                Hint(HintKind.WORK_ADDED, namespace_id=principal.namespace_id, queue_id=task.queue_id,
                     task_id=task.task_id, handler_ref=handler_ref, priority=task.priority)
            )  # fmt: skip
    records, task_rows, events, entries = zip(*rows, strict=True)
    # Sorted by key, so that transactions that write the same keys wait at the first of them and do not deadlock.
    sorted_records = sorted(records, key=itemgetter(RECORD_COLUMNS.index("idempotency_key")))
    first = [
        insert_statement("orbit_idempotency_record", RECORD_COLUMNS, sorted_records),
        insert_statement("orbit_task", TASK_INSERT_COLUMNS, task_rows),
    ]
    then = [
        insert_statement("orbit_event", EVENT_COLUMNS, events),
        insert_statement("orbit_audit_entry", AUDIT_COLUMNS, entries),
    ]
    if children := [(task.task_id, task.parent_task_id) for task in tasks if task.parent_task_id is not None]:
        then.append(insert_statement("orbit_child", ("child_id", "parent_id"), children))
    by_queue = Counter(task.queue_id for task in tasks)
    counters, check = quotas.counter_statements(
        {queue_id: (count, 0) for queue_id, count in by_queue.items()}, {principal.application_id: (len(tasks), 0)}
    )
    if waiting:
        # A task with a resource key gets its lane while the key is locked, which takes extra round trips.
        tx.script(first)
        resource_keys.settle(tx, waiting)
        first = []
    inserts = [*first, *then]
    row_counts = tx.script([*inserts, *counters])
    check(row_counts[len(inserts) :])

    def announce() -> None:
        publish(*hints)
        for task in tasks:
            tallies.count(EventType.ACCEPTED, task.queue_id, handlers[task.handler, task.handler_version])

    tx.after_commit(announce)


def _rows_of(tx: Tx, principal: Principal, new: NewTask) -> tuple[_Row, _Row, _Row, _Row]:
    """Returns the rows to insert: the idempotency record, the task, its event and its audit entry."""
    task, handler_ref, resource_ref = new.task, new.handler_ref, new.resource_ref
    now, namespace_id, operation, retry = tx.now_us, principal.namespace_id, new.operation.value, task.retry
    columns = {
        "task_id": task.task_id, "namespace_id": namespace_id, "application_id": principal.application_id,
        "queue_id": task.queue_id, "handler_ref": handler_ref, "resource_ref": resource_ref,
        "payload_version": task.payload_version, "payload": task.payload,
        "priority": task.priority, "tier": 0 if principal.policy is Policy.AGED else -task.priority,
        "state": str(task.state), "revision": 1,
        "lane": (Lane.OPEN if resource_ref is None or task.state is not TaskState.READY else Lane.HELD).value,
        "attempts": 0, "losses": 0, "fencing_token": 0, "yields": 0, "yieldable": True,
        "retry_mode": retry.mode, "max_attempts": retry.max_attempts, "multiplier": retry.multiplier,
        "initial_backoff_ms": retry.initial_backoff_ms, "max_backoff_ms": retry.max_backoff_ms,
        "available_at": task.available_at, "deadline_at": task.deadline_at, "created_at": now, "updated_at": now,
        "attempt_timeout_ms": task.attempt_timeout_ms, "traceparent": new.traceparent,
        "replayed_from": new.replayed_from, "plan_id": task.plan_id, "parent_task_id": task.parent_task_id,
    }  # fmt: skip
    data = json.dumps({"priority": task.priority})
    event = (task.task_id, task.queue_id, EventType.ACCEPTED.value, 1, columns["state"], now, data)
    return (
        (ids.new_id(now), namespace_id, operation, new.key, new.digest, task.task_id, task.queue_id, now),
        [columns[name] for name in TASK_INSERT_COLUMNS],
        (ids.new_id(now), namespace_id, *event),
        audit.entry(tx, new.actor, operation, "task", task.task_id, namespace_id=namespace_id, revision_after=1),
    )
