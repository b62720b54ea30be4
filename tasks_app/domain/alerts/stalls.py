"""Finds the stalled queues, and why their tasks do not start.

A queue is stalled if it is not paused, and had a starving priority at the last observation.
"""

from collections import defaultdict
from itertools import islice
from typing import Final

from django.conf import settings

from tasks_app.databases.transactions import reading
from tasks_app.domain.alerts.problems import NAMES_MAX, Problem
from tasks_app.domain.queries.ready_reasons import explain_ready
from tasks_app.domain.queries.wait_reasons import Reason, has_worker
from tasks_app.domain.reports.ready_groups import ready_groups, ready_tasks_sql
from tasks_app.domain.upkeep import observation
from tasks_app.instants import US_PER_MS, from_datetime
from tasks_app.models import Queue, Task

GROUPS_MAX: Final = 100  # of a queue's claim index, whose first tasks are examined
_NO_WORKER: Final = "no worker is connected to the queue"
_NO_HANDLER: Final = "no connected worker can run these tasks"
_BACKLOG: Final = "the workers do not keep up"
# Every other reason is a backlog. Those that come and go within one must not each cause an alert.
_REASONS: Final = {
    Reason.NO_COMPATIBLE_WORKER: _NO_HANDLER,
    Reason.QUEUE_HELD: "a snoozed task holds the queue",
    Reason.APPLICATION_LIMIT: "the application is at its limit of running tasks",
    Reason.QUEUE_LIMIT: "the queue is at its limit of running tasks",
    Reason.RESOURCE_KEY: "the tasks wait for their resource key",
    Reason.START_RATE: "the start rate is used up",
}
_ON_PURPOSE: Final = (
    Reason.HANDLER_PAUSED,
    Reason.KEY_PAUSED,
    Reason.KEY_HELD,
    Reason.KEY_LIMIT,
    Reason.KEY_START_RATE,
)


def stalled_namespaces() -> set[str]:
    return set(Queue.objects.filter(pk__in=_longest_waits(), paused=False).values_list("namespace_id", flat=True))


def stalled_queues(namespace_id: str) -> list[Problem]:
    """Returns a problem for each reason of each stalled queue, so that a new reason causes a new alert."""
    waits = _longest_waits()
    problems = []
    for queue in Queue.objects.filter(pk__in=waits, namespace_id=namespace_id, paused=False).order_by("name"):
        seconds = waits[queue.pk]
        for reason, handlers in _handlers_by_reason(queue).items():
            names = sorted(handlers)
            facts = {
                "queue": queue.name,
                "reason": reason,
                "handler": ", ".join(names[:NAMES_MAX]) + (" and more" if len(names) > NAMES_MAX else ""),
                "longest wait": f"{seconds // 60:.0f} min {int(seconds % 60)} s",
                "tasks": f"{queue.unfinished} unfinished, {queue.running} running",
            }
            # One forgotten task without a worker must not hide that another handler has lost its workers.
            key = " ".join([queue.pk, reason, *(names if reason == _NO_HANDLER else ())])
            # Only a newer time causes another alert, so a constant one reports a stall once, however long it lasts.
            times = [from_datetime(queue.created_at)]
            problems.append(Problem(key, 1, facts, f"/admin/tasks_app/queue/{queue.pk}/change/", times))
    return problems


def _longest_waits() -> dict[str, float]:
    observed = observation.latest()
    tiers = sorted(observed.starving if observed else (), key=lambda tier: tier.oldest_seconds)
    return {tier.queue_id: tier.oldest_seconds for tier in tiers}


def _handlers_by_reason(queue: Queue) -> dict[str, set[str]]:
    tasks = _first_tasks(queue)
    reasons = {task_id: waiting.reason for task_id, waiting in explain_ready(tasks).items()}
    unblocked = [task for task in tasks if reasons.get(task.pk) not in _ON_PURPOSE]
    # With fairness keys, the starving tasks can be behind first tasks that are all blocked.
    stalled = unblocked or tasks
    is_served = has_worker(queue.namespace_id, queue.pk)
    handlers = defaultdict(set)
    for task in stalled:
        reason = _REASONS.get(reasons.get(task.pk, Reason.BEHIND_OTHERS), _BACKLOG) if is_served else _NO_WORKER
        handlers[reason].add(f"{task.handler.handler} (version {task.handler.handler_version})")
    return handlers


def _first_tasks(queue: Queue) -> list[Task]:
    with reading() as tx:
        sql = (
            f"SELECT task_id, available_at FROM {ready_tasks_sql(tx)} AND lane = %s AND handler_ref = %s AND tier = %s"
            " ORDER BY dispatch_at LIMIT 1"
        )
        groups = list(islice(ready_groups(tx, queue.pk), GROUPS_MAX))
        due_since = dict(row for group in groups for row in tx.rows(sql, [queue.pk, *group]))
        overdue_by = tx.now_us - settings.ORBIT.starvation_alert_ms * US_PER_MS
    overdue = [task_id for task_id, at in due_since.items() if at <= overdue_by]
    tasks = Task.objects.filter(pk__in=overdue or due_since).select_related("handler")
    return list(tasks.defer("payload", "error").order_by("pk"))
