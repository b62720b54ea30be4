"""Explains why the ready tasks of a list do not start, with the same number of queries for any number of tasks."""

from collections.abc import Sequence

from django.db.models import Count, prefetch_related_objects

from tasks_app.databases.dialect import placeholders
from tasks_app.databases.index_hints import using_index
from tasks_app.databases.transactions import database_now_us, reading
from tasks_app.domain.limits import key_gates
from tasks_app.domain.limits.key_gates import Defaults, KeyGate, KeyRow
from tasks_app.domain.queries import wait_reasons
from tasks_app.domain.queries.wait_reasons import ClaimConditions, Waiting
from tasks_app.models import HandlerPause, Task
from tasks_app.states import LEASED, TaskState


def explain_ready(tasks: Sequence[Task]) -> dict[str, Waiting]:
    """A task that only waits for its turn is left out."""
    ready = [task for task in tasks if task.state == TaskState.READY]
    if not ready:
        return {}
    prefetch_related_objects(ready, "handler", "queue", "namespace", "application", "resource")
    now_us = database_now_us()
    pauses = _pauses(ready)
    gates = _key_gates(ready)
    connected = wait_reasons.connected_workers(*{task.namespace_id for task in ready})
    slots = wait_reasons.used_slots(connected or ())

    reasons = {}
    for task in ready:
        workers = wait_reasons.compatible_workers(task, connected)
        pause = pauses.get((task.namespace_id, task.handler.handler))
        conditions = ClaimConditions(now_us, pause, gates.get((task.queue_id, task.fairness_key)), workers)
        waiting = (
            wait_reasons.by_time(task, now_us)
            or wait_reasons.by_conditions(task, conditions)
            or wait_reasons.by_slots(task, workers, slots)
        )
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
