"""Shortens the waits of a handler's postponed tasks, for `POST /v1/tasks:advance`.

A worker *postpones* a task, for example to keep a rate limit. If it can run such tasks sooner than it expected, it has
the first few made due earlier. The cost of that does not grow with the number of postponed tasks.
"""

from collections.abc import Collection
from functools import partial
from itertools import product
from typing import Final, NamedTuple

from tasks_app.databases.transactions import Tx, reading, run_idempotent_transaction
from tasks_app.domain.core.ledger.transitions import Ledger
from tasks_app.domain.core.records import rows
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.instants import US_PER_MS, US_PER_SECOND
from tasks_app.models import Handler, Queue
from tasks_app.states import Lane, TaskState

TASKS_MAX: Final = 500
HORIZON_US: Final = 15 * US_PER_SECOND
TOLERANCE_US: Final = 5 * US_PER_SECOND  # A wait is shortened only if that saves more than this.


class _Postponed(NamedTuple):
    available_at: int
    task_id: str
    attempts: int


def advance(principal: Principal, queue_ids: Collection[str], handler: str, *, delay_ms: int, interval_ms: int) -> int:
    """Makes one task due after `delay_ms`, and one more per interval. Returns how many waits it has shortened."""
    for queue_id in queue_ids:
        principal.require_queue(queue_id)
    offsets = range(delay_ms * US_PER_MS, HORIZON_US, max(1, interval_ms * US_PER_MS))[:TASKS_MAX]
    queues = Queue.objects.filter(namespace_id=principal.namespace_id, pk__in=queue_ids, paused=False)
    handlers = Handler.objects.filter(namespace_id=principal.namespace_id, handler=handler)
    with reading() as tx:
        postponed: list[_Postponed] = []
        for queue_id, handler_ref in product(
            queues.values_list("pk", flat=True), handlers.values_list("pk", flat=True)
        ):
            postponed += _first_postponed(tx, queue_id, handler_ref, limit=len(offsets))
        wanted_times = {task: tx.now_us + offset for task, offset in zip(sorted(postponed), offsets, strict=False)}
    due_times = {task: due_at for task, due_at in wanted_times.items() if task.available_at > due_at + TOLERANCE_US}
    if not due_times:
        return 0
    return run_idempotent_transaction(partial(_reschedule, due_times=due_times))


def _first_postponed(tx: Tx, queue_id: str, handler_ref: int, *, limit: int) -> list[_Postponed]:
    """Recognizes postponed tasks by an `orbit_wait.until` that has passed, which is when they were originally due."""
    task_rows = tx.rows(
        f"SELECT t.available_at, t.task_id, t.attempts FROM orbit_task t{tx.dialect.force_index('task_to_claim')}"
        " WHERE t.queue_id = %s AND t.state = 'SCHEDULED' AND t.lane = %s AND t.handler_ref = %s"
        " AND (SELECT w.until FROM orbit_wait w WHERE w.task_id = t.task_id AND w.attempt = t.attempts) < %s"
        " ORDER BY t.tier, t.dispatch_at LIMIT %s",
        [queue_id, Lane.OPEN.value, handler_ref, tx.now_us, limit],
    )
    return [_Postponed._make(row) for row in task_rows]


def _reschedule(tx: Tx, due_times: dict[_Postponed, int]) -> int:
    ledger = Ledger(tx)
    moved = 0
    for row in rows.lock(tx, [task.task_id for task in due_times], skip_locked=True).values():
        due_at = due_times.get(_Postponed(row.available_at, row.task_id, row.attempts))
        if due_at is not None and row.state is TaskState.SCHEDULED:
            ledger.note(row, changes={"available_at": due_at})
            moved += 1
    ledger.flush()
    return moved
