"""Bulk cancels for the in-memory Orbit, which handles all matching tasks in one request."""

from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from typing import Any

from orbit_sdk.models.batches import ENQUEUED_HEADER
from orbit_sdk.simulation.store import Store, TaskRow
from orbit_sdk.simulation.submissions import Refused
from orbit_sdk.states import TaskState
from orbit_sdk.worker.handling.flows import FLOW_HANDLER

_CANCELABLE = (TaskState.READY, TaskState.RESERVED, TaskState.RUNNING, TaskState.SCHEDULED)


def cancel_matching(store: Store, matching: Sequence[TaskRow], document: Mapping[str, Any]) -> dict[str, Any]:
    """Cancel the unfinished tasks among `matching`, which is ordered oldest first."""
    if not set(document.get("states", ())) <= set(_CANCELABLE):
        raise Refused("INVALID_ARGUMENT", f"must contain only {', '.join(_CANCELABLE)}", field="states")
    if "queue_id" in document:
        store.queue(document["queue_id"])
    created_to = store.now() + timedelta(microseconds=1)
    if "created_to" in document:
        created_to = min(created_to, datetime.fromisoformat(document["created_to"]))
    selected = [task for task in matching if task.state in _CANCELABLE]
    changed = [] if document.get("dry_run") else selected
    if not document.get("dry_run") and "parent_task_id" not in document:
        store.standing_cancels.append(_covering(document, min(created_to, store.now()), store.clock_offset))
    children_canceled = 0
    for task in changed:
        store.stop(task)
        if document.get("children") or task.document["handler"] == FLOW_HANDLER:
            children_canceled += store.cancel_children(task)
    return {
        "matched": len(selected),
        "canceled": sum(task.state is TaskState.CANCELED for task in changed),
        "cancel_requested": sum(task.state is TaskState.RUNNING for task in changed),
        "skipped": 0,  # no task can finish between its selection and its cancellation
        "refused": [],  # the credential has no queue scope
        "children_canceled": children_canceled,
        "created_to": created_to.strftime("%Y-%m-%dT%H:%M:%S.%fZ"),
        "next_cursor": None,
    }


def cancel_for_relay(store: Store, task_ids: Sequence[str]) -> dict[str, Any]:
    store.run_maintenance()
    items = []
    for task in filter(None, map(store.tasks.get, task_ids)):
        if task.document["handler"] != FLOW_HANDLER:
            is_allowed = task.state in (*_CANCELABLE, TaskState.CANCELED) or task.cancel_requested
            if is_allowed:
                store.stop(task)
            items.append({"task_id": task.task_id, "refusal": None if is_allowed else f"the task is {task.state}"})
    return {"items": items}


def enqueue_times(headers: Mapping[str, str]) -> dict[int, datetime]:
    """When the items of a batch were written to an outbox, by index."""
    _sent_at, *times = headers.get(ENQUEUED_HEADER, "").split(",")
    return {index: datetime.fromtimestamp(int(time) / 1_000_000, UTC) for index, time in enumerate(times)}


def _covering(filters: Mapping[str, Any], end: datetime, offset: timedelta) -> Callable[[TaskRow, datetime], bool]:
    """A test for the tasks that arrive later. The store's clock is ahead of their enqueue times by `offset`."""
    start = datetime.fromisoformat(filters["created_from"]) if "created_from" in filters else None

    def covers(task: TaskRow, enqueued_at: datetime) -> bool:
        values = {**task.document, "priority": task.priority}
        compared = filters.keys() & {"queue_id", "handler", "priority", "resource_key", "fairness_key"}
        return (
            enqueued_at + offset < end
            and (start is None or start <= enqueued_at + offset)
            and task.state in filters.get("states", _CANCELABLE)
            and filters.get("tag") in (None, *task.tags)
            and all(filters[name] == values.get(name) for name in compared)
        )

    return covers
