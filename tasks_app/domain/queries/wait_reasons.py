"""Explains why a task is waiting: the first condition of a claim that is not met, and when or how it will be met.

Each `by_` function checks some conditions, and returns None if they are met. The rows are read separately and without
locks, so the result may be out of date. Use it only for display.
"""

import json
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import Any, Final

from django.db.models import Count, Q, Subquery, prefetch_related_objects

from tasks_app.databases.dialect import placeholders
from tasks_app.databases.index_hints import using_index
from tasks_app.databases.transactions import Tx, database_now_us, reading
from tasks_app.domain.limits import key_gates, queue_limits
from tasks_app.domain.limits.key_gates import ClosedReason, Defaults, KeyGate, KeyRow
from tasks_app.domain.limits.queue_limits import Gate
from tasks_app.domain.sequences import sequences
from tasks_app.domain.tenants.applications import budget_of
from tasks_app.domain.tenants.handlers import pause_of
from tasks_app.instants import format_rfc3339, from_datetime, to_datetime
from tasks_app.models import Application, Attempt, Child, HandlerPause, Queue, Task, TaskSequence, Wait
from tasks_app.states import HOLDS_RESOURCE_KEY, LEASED, WAITING, Lane, Steps, TaskState

AHEAD_MAX: Final = 1000
HOLDERS_MAX: Final = 10  # the most tasks that a reason names
_HEAD_COLUMNS: Final = ("state", "dismissed_at", "sequence_key", "sequence_continues")


class Reason(Enum):
    """The reasons, in the order in which they are checked."""

    SEQUENCE = "SEQUENCE"  # An earlier task of its sequence comes first.
    WAITS = "WAITS"  # It has suspended itself until a time, a signal or the end of its children.
    SNOOZED = "SNOOZED"
    NOT_DUE = "NOT_DUE"  # It was delayed, or waits for a retry.
    YIELD_DELAY = "YIELD_DELAY"  # It is hidden from claims for a while, for example after a yield.
    QUEUE_PAUSED = "QUEUE_PAUSED"
    HANDLER_PAUSED = "HANDLER_PAUSED"
    KEY_PAUSED = "KEY_PAUSED"  # KEY always means the task's fairness key.
    QUEUE_HELD = "QUEUE_HELD"
    KEY_HELD = "KEY_HELD"
    NO_COMPATIBLE_WORKER = "NO_COMPATIBLE_WORKER"
    KEY_LIMIT = "KEY_LIMIT"
    KEY_START_RATE = "KEY_START_RATE"
    APPLICATION_LIMIT = "APPLICATION_LIMIT"  # Each LIMIT is a `max_running`.
    QUEUE_LIMIT = "QUEUE_LIMIT"
    RESOURCE_KEY = "RESOURCE_KEY"
    START_RATE = "START_RATE"
    NO_FREE_WORKER = "NO_FREE_WORKER"
    BEHIND_OTHERS = "BEHIND_OTHERS"


@dataclass(frozen=True, slots=True)
class Waiting:
    """Keys of `detail` that end in `_at` are times in microseconds."""

    reason: Reason
    detail: Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class Worker:
    session_id: str
    queue_ids: frozenset[str]
    handlers: frozenset[tuple[str, str]]
    resource_keys: bool  # whether it takes tasks with a resource key
    capacity: int
    normal_reserved_slots: int = 0  # the slots that urgent tasks, those with a priority above 0, must not use
    steps: bool = False  # whether it can resume a task that has recorded steps


@dataclass(frozen=True, slots=True)
class ClaimConditions:
    """What `by_conditions` needs besides the task's own rows."""

    now_us: int
    pause: HandlerPause | None
    key_gate: KeyGate | None
    workers: Sequence[Worker] | None  # those that can run it; None if no lookup of workers is registered


UsedSlots = Mapping[str | None, tuple[int, int]]  # session ID -> (its leased tasks, the urgent ones among them)

# `workers_app` sets this. Without it, no reason mentions workers.
_workers_of: Callable[..., Sequence[Worker]] | None = None


def register_worker_lookup(lookup: Callable[..., Sequence[Worker]]) -> None:
    global _workers_of
    _workers_of = lookup


def connected_workers(*namespace_ids: str) -> Sequence[Worker] | None:
    return None if _workers_of is None else _workers_of(*namespace_ids)


def workers_per_queue(*namespace_ids: str) -> Counter[str]:
    workers = connected_workers(*namespace_ids) or ()
    return Counter(queue_id for worker in workers for queue_id in worker.queue_ids)


def has_worker(namespace_id: str, queue_id: str) -> bool:
    return queue_id in workers_per_queue(namespace_id)


def explain(task_id: str) -> Waiting | None:
    """Returns None if the task is not waiting. The caller must have checked permissions."""
    related = ("handler", "queue", "namespace", "application", "resource", "wait")
    waiting_tasks = Task.objects.filter(task_id=task_id, state__in=sorted(WAITING))
    task = waiting_tasks.select_related(*related).defer("payload", "error").first()
    if task is None:
        return None
    if task.sequence_key is not None and sequences.is_behind(task):
        return _by_sequence(task.namespace_id, task.sequence_key)
    now_us = database_now_us()
    waiting = by_time(task, now_us)
    if waiting is not None:
        return waiting
    workers = compatible_workers(task, connected_workers(task.namespace_id))
    waiting = by_conditions(task, ClaimConditions(now_us, pause_of(task.handler), _key_gate_of(task), workers))
    if waiting is not None:
        return _with_holders(task, waiting) if waiting.reason is Reason.RESOURCE_KEY else waiting
    return by_slots(task, workers, used_slots(workers or ())) or _behind_others(task)


def holds_on(task: Task) -> list[Waiting]:
    """Returns the holds on the task's queue and fairness key, even if it waits for something else first."""
    now_us = database_now_us()
    holds = [_by_queue_hold(task, now_us)]
    gate = _key_gate_of(task)
    if gate is not None and gate.held_until > now_us:
        holds.append(_key_hold(task, gate))
    return [hold for hold in holds if hold is not None]


def by_conditions(task: Task, conditions: ClaimConditions) -> Waiting | None:
    """Checks pauses, holds, workers and limits. It makes no query if the task's related rows are loaded."""
    now_us, workers = conditions.now_us, conditions.workers
    pause = _by_pause(task, conditions.pause)
    if pause is not None:
        return pause

    by_key = _by_fairness_key(task, conditions.key_gate, now_us)
    if by_key is not None and by_key.reason is Reason.KEY_PAUSED:
        return by_key
    queue_hold = _by_queue_hold(task, now_us)
    if queue_hold is not None:
        return queue_hold
    if by_key is not None and by_key.reason is Reason.KEY_HELD:
        return by_key

    lacks_worker = workers is not None and len(workers) == 0
    if lacks_worker:
        return Waiting(Reason.NO_COMPATIBLE_WORKER, _needs_of(task))
    return by_key or _by_limits(task, now_us)


def by_time(task: Task, now_us: int) -> Waiting | None:
    now = to_datetime(now_us)
    if task.available_at > now:
        # A retry or a snooze, in the lane BACK_OFF, has a reason of its own, so its wait row is ignored.
        wait = None if task.lane == Lane.BACK_OFF else getattr(task, "wait", None)
        # An earlier attempt's wait is over.
        if wait is not None and wait.attempt == task.attempts and task.state == TaskState.SCHEDULED:
            return Waiting(Reason.WAITS, _waits_for(task, wait))
        reason = Reason.SNOOZED if _is_snoozed(task) else Reason.NOT_DUE
        return Waiting(reason, {"available_at": from_datetime(task.available_at)})
    if task.lane == Lane.YIELDED and task.visible_at is not None and task.visible_at > now:
        return Waiting(Reason.YIELD_DELAY, {"visible_at": from_datetime(task.visible_at), "yields": task.yields})
    return None


def _by_pause(task: Task, pause: HandlerPause | None) -> Waiting | None:
    if task.queue.paused:
        return Waiting(Reason.QUEUE_PAUSED, {"pause_reason": task.queue.pause_reason})
    if pause is not None:
        return Waiting(Reason.HANDLER_PAUSED, {"handler": pause.handler, "pause_reason": pause.reason})
    return None


def _by_queue_hold(task: Task, now_us: int) -> Waiting | None:
    held_until = task.queue.held_until
    if held_until is None or held_until <= to_datetime(now_us):
        return None
    return Waiting(Reason.QUEUE_HELD, {"next_at": from_datetime(held_until)})


def compatible_workers(task: Task, workers: Sequence[Worker] | None) -> list[Worker] | None:
    return None if workers is None else [worker for worker in workers if _can_run(worker, task)]


def _needs_of(task: Task) -> dict[str, str]:
    needs = {"handler": task.handler.handler, "handler_version": task.handler.handler_version}
    if task.resource is not None:
        needs["resource_key"] = task.resource.resource_key
    if _has_recorded_steps(task):
        needs["steps"] = "recorded"
    return needs


def _behind_others(task: Task) -> Waiting:
    with reading() as tx:
        ahead = _ahead(tx, task)
    place: dict[str, Any] = {"ahead": min(ahead, AHEAD_MAX), "more": ahead > AHEAD_MAX}
    if task.queue.has_fairness_keys:
        place["scope"] = "key"  # Only the tasks with the same fairness key were counted.
    if task.fairness_key is not None:
        place["fairness_key"] = task.fairness_key
    return Waiting(Reason.BEHIND_OTHERS, place)


def _by_sequence(namespace_id: str, key: str) -> Waiting | None:
    sequence = TaskSequence.objects.filter(pk=sequences.sequence_id(namespace_id, key))
    head = Task.objects.filter(pk=Subquery(sequence.values("head_id")[:1])).only(*_HEAD_COLUMNS).first()
    if head is None:
        return None
    detail = {"sequence_key": key, "head_task_id": head.pk, "head_state": head.state, "halted": sequences.halts(head)}
    return Waiting(Reason.SEQUENCE, detail)


def _is_snoozed(task: Task) -> bool:
    """Whether the last attempt ended in a snooze. That writes a wait row, so a task without one needs no query."""
    snooze = Attempt.objects.filter(task=task, number=task.attempts, snoozed_until__isnull=False)
    return hasattr(task, "wait") and snooze.exists()


def _waits_for(task: Task, wait: Wait) -> dict[str, Any]:
    """Returns the `detail` of a suspended task: the time, signals and children that it waits for."""
    detail: dict[str, Any] = {}
    if wait.until is not None:
        # A postponed or throttled task resumes later than it asked to.
        detail["until"] = format_rfc3339(max(wait.until, task.available_at))
    signals = json.loads(wait.signals)
    if signals:
        detail["signals"] = signals
    if wait.child_id is not None:
        children = Child.objects.filter(parent_id=wait.task_id).values("child_id")
        unfinished_children = Task.objects.filter(task_id__in=children, finished_at=None)
        detail["children_left"] = unfinished_children.count()
        # These children need an operator's decision, which also blocks the parent.
        unknown = (
            unfinished_children.filter(state=TaskState.UNKNOWN).order_by("task_id").values_list("task_id", flat=True)
        )
        unknown_children = list(unknown[:HOLDERS_MAX])
        if unknown_children:
            detail["unknown_children"] = unknown_children
    return detail


def _key_gate_of(task: Task) -> KeyGate | None:
    key = task.fairness_key
    if key is None:
        return None
    with reading() as tx:
        return key_gates.read(tx, task.queue_id, [key])[key]


def _key_hold(task: Task, gate: KeyGate) -> Waiting:
    return Waiting(Reason.KEY_HELD, {"fairness_key": task.fairness_key, "next_at": gate.held_until})


def _by_fairness_key(task: Task, gate: KeyGate | None, now_us: int) -> Waiting | None:
    if gate is None:
        return None
    key = task.fairness_key
    match gate.closed_reason(now_us):
        case ClosedReason.PAUSED:
            return Waiting(Reason.KEY_PAUSED, {"fairness_key": key})
        case ClosedReason.HELD:
            return _key_hold(task, gate)
        case ClosedReason.LIMIT:
            detail = {"fairness_key": key, "running": gate.running, "max_running": gate.max_running}
            return Waiting(Reason.KEY_LIMIT, detail)
        case ClosedReason.START_RATE if gate.budget is not None:
            next_at = gate.next_start_at(now_us)
            if not next_at:
                # Reserved tasks will use all the starts that the rate allows at once. A further start is allowed one
                # interval after they start, and they start now at the earliest.
                interval_us = gate.budget.per_us // gate.budget.starts
                next_at = now_us + interval_us
            return Waiting(Reason.KEY_START_RATE, {"fairness_key": key, "next_at": next_at})
    return None


def _by_limits(task: Task, now_us: int) -> Waiting | None:
    application, queue = _gate_of(task.application), _gate_of(task.queue)
    for reason, gate in ((Reason.APPLICATION_LIMIT, application), (Reason.QUEUE_LIMIT, queue)):
        if gate.is_full:
            return Waiting(reason, {"running": gate.running, "max_running": gate.max_running})
    key, limit = task.resource, task.namespace.resource_limit
    if key is not None and key.held >= limit:
        return Waiting(Reason.RESOURCE_KEY, {"resource_key": key.resource_key, "limit": limit})
    for scope, gate in (("application", application), ("queue", queue)):
        if gate.budget is not None and gate.budget.left(now_us) < 1:
            return Waiting(Reason.START_RATE, {"scope": scope, "next_at": gate.budget.next_at(now_us)})
    return None


def _with_holders(task: Task, waiting: Waiting) -> Waiting:
    holders = Task.objects.filter(resource=task.resource, state__in=sorted(HOLDS_RESOURCE_KEY)).order_by("task_id")
    holder_ids = list(holders.values_list("task_id", flat=True)[:HOLDERS_MAX])
    return Waiting(waiting.reason, {**waiting.detail, "holders": holder_ids})


def _gate_of(row: Application | Queue) -> Gate:
    return Gate(row.max_running, row.running, budget_of(row))


def _can_run(worker: Worker, task: Task) -> bool:
    return (
        task.queue_id in worker.queue_ids
        and (task.handler.handler, task.handler.handler_version) in worker.handlers
        and (worker.resource_keys or task.resource is None)
        and (worker.steps or not _has_recorded_steps(task))
    )


def _has_recorded_steps(task: Task) -> bool:
    return bool(task.steps >= Steps.RECORDED)


def used_slots(workers: Collection[Worker]) -> UsedSlots:
    queue_ids = sorted({queue_id for worker in workers for queue_id in worker.queue_ids})
    leased = using_index(Task.objects.filter(queue_id__in=queue_ids, state__in=sorted(LEASED)), "task_to_claim")
    counts = leased.values_list("session_id").annotate(total=Count("*"), urgent=Count("pk", filter=Q(priority__gt=0)))
    return {session_id: (total, urgent) for session_id, total, urgent in counts}


def by_slots(task: Task, workers: Sequence[Worker] | None, used: UsedSlots) -> Waiting | None:
    if not workers:
        return None
    for worker in workers:
        total, urgent = used.get(worker.session_id, (0, 0))
        priority_allows = task.priority <= 0 or urgent < worker.capacity - worker.normal_reserved_slots
        if total < worker.capacity and priority_allows:
            return None
    capacity = sum(worker.capacity for worker in workers)
    return Waiting(Reason.NO_FREE_WORKER, {"workers": len(workers), "capacity": capacity})


def _ahead(tx: Tx, task: Task) -> int:
    """Counts the READY tasks ahead in the queue, up to `AHEAD_MAX + 1`, with one index seek per handler.

    Fairness keys take turns, so only tasks with the same key are ahead.
    """
    same_key, key_params = _same_key_condition(task)
    counts_within_key = same_key != ""
    index = "task_of_fairness_key" if counts_within_key else "task_to_claim"
    # Some engines follow this index only if ORDER BY begins with the key's column.
    key_order = tx.dialect.null_order("fairness_key") if counts_within_key else ""
    hint = tx.dialect.force_index(index)
    in_lane = f"orbit_task{hint} WHERE queue_id = %s AND state = %s{same_key} AND lane = %s"
    before = (
        "(tier < %s OR (tier = %s AND (dispatch_at < %s OR (dispatch_at = %s"
        " AND (available_at < %s OR (available_at = %s AND task_id < %s))))))"
    )
    dispatch_at, available_at = from_datetime(task.dispatch_at), from_datetime(task.available_at)
    place = [task.tier, task.tier, dispatch_at, dispatch_at, available_at, available_at, task.task_id]
    total = 0
    paused = queue_limits.paused_handlers_in(tx, task.queue_id)
    for lane in (Lane.OPEN, Lane.KEYED):  # the claimable lanes: without a resource key, and with a free permit
        prefix = [task.queue_id, TaskState.READY.value, *key_params, lane.value]
        handler_ref = 0
        while total <= AHEAD_MAX:
            row = tx.row(
                f"SELECT handler_ref FROM {in_lane} AND handler_ref > %s ORDER BY {key_order}handler_ref LIMIT 1",
                [*prefix, handler_ref],
            )
            if row is None:
                break
            (handler_ref,) = row
            if handler_ref in paused:
                continue
            ((count,),) = tx.rows(
                f"SELECT COUNT(*) FROM (SELECT 1 FROM {in_lane}"
                f" AND handler_ref = %s AND {before} LIMIT {AHEAD_MAX + 1 - total}) ahead",
                [*prefix, handler_ref, *place],
            )
            total += int(count)
    return total


def _same_key_condition(task: Task) -> tuple[str, list[str]]:
    if task.fairness_key is not None:
        return " AND fairness_key = %s", [task.fairness_key]
    if task.queue.has_fairness_keys:
        return " AND fairness_key IS NULL", []
    return "", []


def explain_ready(tasks: Sequence[Task]) -> dict[str, Waiting]:
    """Explains the ready tasks with a fixed number of queries. Those that only await their turn are left out."""
    ready = [task for task in tasks if task.state == TaskState.READY]
    if not ready:
        return {}
    prefetch_related_objects(ready, "handler", "queue", "namespace", "application", "resource")
    now_us = database_now_us()
    pauses = _pauses(ready)
    gates = _key_gates(ready)
    connected = connected_workers(*{task.namespace_id for task in ready})
    slots = used_slots(connected or ())

    reasons = {}
    for task in ready:
        workers = compatible_workers(task, connected)
        pause = pauses.get((task.namespace_id, task.handler.handler))
        conditions = ClaimConditions(now_us, pause, gates.get((task.queue_id, task.fairness_key)), workers)
        waiting = by_time(task, now_us) or by_conditions(task, conditions) or by_slots(task, workers, slots)
        if waiting is not None:
            reasons[task.pk] = waiting
    return reasons


def _pauses(tasks: Sequence[Task]) -> dict[tuple[str, str], HandlerPause]:
    pauses = HandlerPause.objects.filter(
        namespace_id__in={task.namespace_id for task in tasks}, handler__in={task.handler.handler for task in tasks}
    )
    return {(pause.namespace_id, pause.handler): pause for pause in pauses}


def _key_gates(tasks: Sequence[Task]) -> dict[tuple[str, str | None], KeyGate]:
    queues = {task.queue_id: task.queue for task in tasks if task.fairness_key is not None}
    keys = sorted({task.fairness_key for task in tasks if task.fairness_key is not None})
    if not keys:
        return {}
    with reading() as tx:
        settings = tx.rows(
            f"SELECT queue_id, fairness_key, {key_gates.KEY_COLUMNS} FROM orbit_fairness_key k"
            f" WHERE queue_id IN ({placeholders(queues)}) AND fairness_key IN ({placeholders(keys)})",
            [*queues, *keys],
        )
    key_rows = {(queue_id, key): KeyRow._make(columns) for queue_id, key, *columns in settings}

    gates: dict[tuple[str, str | None], KeyGate] = {}
    for queue_id, queue in queues.items():
        defaults = Defaults(queue.key_max_running, queue.key_start_rate_starts, queue.key_start_rate_per_ms)
        for key in keys:
            gates[queue_id, key] = key_gates.idle_gate(defaults, key_rows.get((queue_id, key), KeyRow()))

    leased = Task.objects.filter(queue_id__in=list(queues), state__in=sorted(LEASED), fairness_key__in=keys)
    counts = using_index(leased, "task_to_claim").values_list("queue_id", "fairness_key", "state").annotate(Count("pk"))
    for queue_id, leased_key, state, count in counts:
        reserved = count if state == TaskState.RESERVED else 0
        gates[queue_id, leased_key] = gates[queue_id, leased_key].after(running=count, reserved=reserved)
    return gates
