"""Chooses the task that starts next, and says why a task has to wait."""

from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from datetime import datetime, timedelta
from functools import partial
from typing import Any

from orbit_sdk.contract.key_choice import Key
from orbit_sdk.contract.limits import AGED_STEP_SECONDS
from orbit_sdk.encoding.text_forms import format_instant
from orbit_sdk.states import ENDS, Policy, TaskState
from orbit_sdk.testing.simulation.ordering import halts, heads, waits_for_other_run
from orbit_sdk.testing.simulation.rows import QueueRow, TaskRow
from orbit_sdk.testing.simulation.selections import is_retrying
from orbit_sdk.testing.simulation.store import Store

_AGED_STEP = timedelta(seconds=AGED_STEP_SECONDS)


def start_next(store: Store, can_run: Callable[[TaskRow], object]) -> TaskRow | None:
    store.run_maintenance()
    ready: dict[str, list[TaskRow]] = defaultdict(list)
    for task in store.tasks.values():
        if task.state is TaskState.READY and not waits_for_other_run(store.tasks.values(), task):
            ready[task.queue_id].append(task)
    candidates = []
    for queue in store.queues.values():
        candidate = _next_of_queue(store, queue, ready[queue.queue_id], can_run)
        if candidate is not None:
            candidates.append(candidate)
    if not candidates:
        return None
    task = min(candidates, key=partial(_claim_order, store.policy))
    queue = store.queues[task.queue_id]
    has_more = any(other is not task and other.fairness_key == task.fairness_key for other in ready[task.queue_id])
    queue.keys.count_start(task.fairness_key, queue.key_defaults, has_more=has_more, now=store.now())
    store.start(task)
    return task


def waiting_reason(store: Store, task: TaskRow) -> dict[str, Any] | None:
    """The task's waiting reason, if that is its sequence, its own wait, a snooze, a hold or its fairness key."""
    queue = store.queues[task.queue_id]
    if task.is_behind_head:
        head = heads(store.tasks)[task.sequence_key]
        detail = {"sequence_key": task.sequence_key, "head_task_id": head.task_id, "head_state": head.state.value}
        return {"reason": "SEQUENCE", "detail": {**detail, "halted": halts(head)}}
    if task.state is TaskState.SCHEDULED and task.wait is not None and not is_retrying(task):
        awaited: dict[str, Any] = {name: task.wait[name] for name in ("until", "signals") if name in task.wait}
        if "children" in task.wait:
            awaited["children_left"] = sum(child.state not in ENDS for child in store.children(task))
        return {"reason": "WAITS", "detail": awaited}
    if task.is_snoozed:
        return {"reason": "SNOOZED", "detail": {"available_at": format_instant(task.available_at)}}
    if task.state is not TaskState.READY or queue.paused:
        return None
    running = 0 if task.fairness_key is None else running_by_key(store, queue)[task.fairness_key]
    key_reason = queue.keys.waiting_reason(task.fairness_key, queue.key_defaults, running=running, now=store.now())
    # As on a real server, a paused key is reported before the queue's hold, and the key's other reasons after it.
    if queue.held_until is not None and (key_reason is None or key_reason["reason"] != "KEY_PAUSED"):
        return {"reason": "QUEUE_HELD", "detail": {"next_at": format_instant(queue.held_until)}}
    return key_reason


def running_by_key(store: Store, queue: QueueRow) -> Counter[Key]:
    running = (task for task in store.tasks.values() if task.state is TaskState.RUNNING)
    return Counter(task.fairness_key for task in running if task.queue_id == queue.queue_id)


def _next_of_queue(
    store: Store, queue: QueueRow, ready: Sequence[TaskRow], can_run: Callable[[TaskRow], object]
) -> TaskRow | None:
    keys = dict.fromkeys(task.fairness_key for task in sorted(ready, key=lambda task: task.available_at))
    queue.keys.sync_ready_keys(keys)
    if queue.paused or queue.held_until or not ready:
        return None
    running, now = running_by_key(store, queue), store.now()
    if queue.max_running is not None and running.total() >= queue.max_running:
        return None
    blocked = {key for key in keys if queue.keys.waiting_reason(key, queue.key_defaults, running=running[key], now=now)}
    candidates = [task for task in ready if task.fairness_key not in blocked and can_run(task)]
    if not candidates:
        return None
    if store.policy is Policy.STRICT:
        highest = max(task.priority for task in candidates)
        candidates = [task for task in candidates if task.priority == highest]
    next_key = queue.keys.choose({task.fairness_key for task in candidates}, running)
    return min((task for task in candidates if task.fairness_key == next_key), key=partial(_claim_order, store.policy))


def _claim_order(policy: Policy, task: TaskRow) -> tuple[Any, datetime]:
    if policy is Policy.AGED:
        return task.available_at - task.priority * _AGED_STEP, task.available_at
    return -task.priority, task.available_at
