"""Counts the due and the retrying tasks of many queues at once. Each count stops at `COUNTED_MAX`.

A due task is either READY, or *waking*: still SCHEDULED, because no sweep has made it READY yet.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from tasks_app.databases.transactions import Tx, reading
from tasks_app.domain.core.records.wake_index import after_bookmark
from tasks_app.domain.reports import statistics
from tasks_app.models import Queue
from tasks_app.states import Lane

COUNTED_MAX: Final = statistics.LONG_QUEUE
# The SQL condition for tasks that wait for a retry. The ORDER BY only makes PostgreSQL use the claim index. Without it,
# PostgreSQL prefers the index `task_in_state`, in which it would also read every delayed task.
_RETRYING: Final = f"state = 'SCHEDULED' AND lane = {Lane.BACK_OFF.value} ORDER BY handler_ref, tier, dispatch_at"


@dataclass(frozen=True, slots=True)
class QueueWaits:
    due: int
    longest_wait_us: int | None
    is_minimum: bool  # more tasks may be due, and one of them may have waited longer
    retrying: int


class _Counted(NamedTuple):
    tasks: int = 0
    oldest_at: int | None = None


def of_queues(queues: Sequence[Queue]) -> dict[str, QueueWaits]:
    if not queues:
        return {}
    waits_by_queue, queue_ids = {}, [queue.pk for queue in queues]
    with reading() as tx:
        now_us = tx.now_us
        all_ready = _count(tx, queue_ids, "state = 'READY'")
        all_retrying = _count(tx, queue_ids, _RETRYING)
        all_waking, truncated_applications = _due_but_scheduled(tx, {queue.application_id for queue in queues}, now_us)
        for queue in queues:
            ready = all_ready.get(queue.pk, _Counted())
            waking = all_waking.get(queue.pk, _Counted())
            retrying = all_retrying.get(queue.pk, _Counted())
            times = [at for at in (ready.oldest_at, waking.oldest_at) if at is not None]
            if ready.tasks > COUNTED_MAX:  # The count may not have reached the handler with the oldest task.
                times += statistics.longest_waits(tx, queue.pk, now_us).values()
            due = ready.tasks + waking.tasks
            waits_by_queue[queue.pk] = QueueWaits(
                due=min(due, COUNTED_MAX),
                longest_wait_us=max(0, now_us - min(times)) if times else None,
                is_minimum=due > COUNTED_MAX or queue.application_id in truncated_applications,
                retrying=retrying.tasks,
            )
    return waits_by_queue


def count_retrying(queue_ids: Sequence[str]) -> int:
    if not queue_ids:
        return 0
    with reading() as tx:
        return sum(counted.tasks for counted in _count(tx, queue_ids, _RETRYING).values())


def count_text(count: int) -> str:
    return f"{COUNTED_MAX:,}+" if count > COUNTED_MAX else f"{count:,}"


def _count(tx: Tx, queue_ids: Sequence[str], condition: str) -> dict[str, _Counted]:
    select = (
        "SELECT queue_id, COUNT(*), MIN(available_at) FROM"
        f" (SELECT queue_id, available_at FROM orbit_task{tx.dialect.force_index('task_to_claim')}"
        f" WHERE queue_id = {{queue}} AND {condition} LIMIT {COUNTED_MAX + 1}) counted GROUP BY queue_id"
    )
    rows = tx.rows(*tx.dialect.for_each(select, ["queue"], [[queue_id] for queue_id in queue_ids]))
    return {queue_id: _Counted(tasks, oldest_at) for queue_id, tasks, oldest_at in rows}


def _due_but_scheduled(tx: Tx, application_ids: Collection[str], now_us: int) -> tuple[dict[str, _Counted], set[str]]:
    """Counts the waking tasks by queue. Also returns the applications that exceeded the limit, and may have more."""
    # `wake_at` is when a sweep must next check a task for any reason, so only some rows are due SCHEDULED tasks.
    due_at = f"CASE WHEN state = 'SCHEDULED' AND available_at <= {now_us} THEN available_at END"
    select = (
        "SELECT application_id, queue_id, COUNT(*) AS seen, COUNT(due_at) AS due, MIN(due_at) FROM"
        f" (SELECT application_id, queue_id, {due_at} AS due_at FROM orbit_task{tx.dialect.force_index('task_to_wake')}"
        f" WHERE application_id = {{application}} AND wake_at <= {now_us}{after_bookmark()}"
        f" ORDER BY wake_at LIMIT {COUNTED_MAX + 1}) waking GROUP BY application_id, queue_id"
    )
    rows = tx.rows(*tx.dialect.for_each(select, ["application"], [[pk] for pk in application_ids]))
    by_queue, rows_read = {}, dict.fromkeys(application_ids, 0)
    for application_id, queue_id, seen, due, oldest_at in rows:
        by_queue[queue_id] = _Counted(due, oldest_at)
        rows_read[application_id] += seen
    return by_queue, {application_id for application_id, seen in rows_read.items() if seen > COUNTED_MAX}
