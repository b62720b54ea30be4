"""Answers bulk cancels, each in one request, and the cancels that a relay delivers."""

from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from typing import Any

from orbit_sdk.contract.follow_up_keys import cause_in
from orbit_sdk.models.batches import ENQUEUED_HEADER
from orbit_sdk.simulation.merges import Calls, withdraw
from orbit_sdk.simulation.store import Store, TaskRow
from orbit_sdk.simulation.submissions import Refused
from orbit_sdk.simulation.trees import cancel_descendants, cancel_tree, is_spared, stop
from orbit_sdk.states import ENDS, TaskState
from orbit_sdk.worker.handling.flows import FLOW_HANDLER

_CANCELABLE = (TaskState.READY, TaskState.RESERVED, TaskState.RUNNING, TaskState.SCHEDULED, TaskState.UNKNOWN)


def cancel_matching(store: Store, matching: Sequence[TaskRow], document: Mapping[str, Any]) -> dict[str, Any]:
    """Answer a bulk cancel. `matching` has the oldest task first."""
    if not set(document.get("states", ())) <= set(_CANCELABLE):
        raise Refused("INVALID_ARGUMENT", f"must contain only {', '.join(_CANCELABLE)}", field="states")
    if "queue_id" in document:
        store.queue(document["queue_id"])  # This raises for an unknown queue.
    created_to = store.now() + timedelta(microseconds=1)  # The bound is exclusive, and must include this moment.
    if "created_to" in document:
        created_to = min(created_to, datetime.fromisoformat(document["created_to"]))
    cancelable = [task for task in matching if task.state in _CANCELABLE]
    to_cancel = _without_follow_ups(store, cancelable, document)
    is_dry_run = document.get("dry_run")
    calls = Calls(tags=[document["tag"]] if "tag" in document else (), parent_id=document.get("parent_task_id"))
    stopped_tasks = []
    if not is_dry_run:
        to_cancel = [task for task in to_cancel if not is_spared(store, task, calls)]
        shared = _shared_tasks(store, document, calls, matching=cancelable)
        stopped_tasks = to_cancel + shared
    if not is_dry_run and "parent_task_id" not in document:
        store.standing_cancels.append(_standing_cancel(store, document, min(created_to, store.now())))
    children_canceled = 0
    for task in stopped_tasks:
        stop(store, task, is_tree=bool(document.get("tree")))
        if document.get("children") or document.get("tree") or _is_flow(task):
            children_canceled += cancel_descendants(store, task, is_tree=bool(document.get("tree")), tags=calls.tags)
    return {
        "matched": len({task.task_id for task in cancelable + stopped_tasks}),
        "canceled": sum(task.state is TaskState.CANCELED for task in stopped_tasks),
        "cancel_requested": sum(task.state not in ENDS for task in stopped_tasks),
        "skipped": 0 if is_dry_run else len(cancelable) - len(to_cancel),
        "refused": [],  # the credential has no queue scope
        "children_canceled": children_canceled,
        "created_to": created_to.strftime("%Y-%m-%dT%H:%M:%S.%fZ"),
        "next_cursor": None,
    }


def _shared_tasks(
    store: Store, filters: Mapping[str, Any], calls: Calls, *, matching: Sequence[TaskRow]
) -> list[TaskRow]:
    """Withdraw the calls whose work is done by a task with other tags or another parent. Return the unwanted tasks."""
    if bool(calls.tags) == bool(calls.parent_id):
        return []
    other_filters = {name: value for name, value in filters.items() if name != "tag"}
    matching_ids = {task.task_id for task in matching}
    shared_ids = {*store.joined_calls, *(task.superseded_by for task in store.tasks.values())} - matching_ids
    shared = [task for task in store.tasks.values() if task.task_id in shared_ids and _matches(task, other_filters)]
    cancelable = [task for task in shared if task.state in filters.get("states", _CANCELABLE)]
    return [task for task in cancelable if not withdraw(store, task, calls)]


def _without_follow_ups(store: Store, tasks: Sequence[TaskRow], filters: Mapping[str, Any]) -> list[TaskRow]:
    # A canceled task's `on_failure` task may match the same filters, and repeating the cancel must not stop it.
    follow_up_ids = {
        receipt["task_id"]
        for (_operation, key), (_digest, receipt) in store.records.items()
        if _is_caused_by_cancel(store, key, filters)
    }
    return [task for task in tasks if (task.parent_task_id or task.task_id) not in follow_up_ids]


def cancel_for_relay(store: Store, requests: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    # Unlike a server, this defers no cancel, because no task starts while a relay has cancels to deliver. The answer
    # leaves out a task that does not exist, and a flow without a `scope`. The relay sends those alone.
    store.run_maintenance()
    items = []
    for request in requests:
        task = store.tasks.get(request["task_id"])
        if task is None or (_is_flow(task) and "scope" not in request):
            continue
        latest = store.with_replays(task.task_id)[-1]
        refusal = None
        if request.get("scope", "TASK") != "TASK":
            try:
                cancel_tree(store, task, request)
            except Refused as refused:
                refusal = str(refused)
        elif latest.state in (*_CANCELABLE, TaskState.CANCELED):
            store.stop(latest)
            if _is_flow(latest):
                cancel_descendants(store, latest, is_tree=False)
        else:
            refusal = f"the task is {latest.state}"
        items.append({"task_id": task.task_id, "refusal": refusal})
    return {"items": items}


def _is_flow(task: TaskRow) -> bool:
    return bool(task.document["handler"] == FLOW_HANDLER)


def enqueue_times(headers: Mapping[str, str]) -> dict[int, datetime]:
    _sent_at, *times = headers.get(ENQUEUED_HEADER, "").split(",")
    return {index: datetime.fromtimestamp(int(time) / 1_000_000, UTC) for index, time in enumerate(times)}


def _standing_cancel(
    store: Store, filters: Mapping[str, Any], end: datetime
) -> Callable[[TaskRow, str, datetime], bool]:
    # Enqueue times come from the real clock, and `end` from the store's, so the store's offset is added.
    start = datetime.fromisoformat(filters["created_from"]) if "created_from" in filters else None
    offset = store.clock_offset

    def covers(task: TaskRow, key: str, enqueued_at: datetime) -> bool:
        store_time = enqueued_at + offset
        return (
            store_time < end
            and (start is None or start <= store_time)
            and task.state in filters.get("states", _CANCELABLE)
            and _matches(task, filters)
            and not _is_caused_by_cancel(store, key, filters)
        )

    return covers


def _matches(task: TaskRow, filters: Mapping[str, Any]) -> bool:
    values = {**task.document, "priority": task.priority}
    compared = filters.keys() & {"queue_id", "handler", "priority", "resource_key", "fairness_key"}
    matches_tag = filters.get("tag") in (None, *task.tags)
    return matches_tag and all(filters[name] == values.get(name) for name in compared)


def _is_caused_by_cancel(store: Store, key: str, filters: Mapping[str, Any]) -> bool:
    cause = store.tasks.get(cause_in(key) or "")
    if cause is None or "parent_task_id" in filters:
        return False
    return (cause.state is TaskState.CANCELED or cause.cancel_requested) and _matches(cause, filters)
