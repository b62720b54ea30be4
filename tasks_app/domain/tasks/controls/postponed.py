"""Shortens the waits that workers have imposed on a handler's tasks. The cost does not grow with their number."""

from collections.abc import Collection
from functools import partial
from itertools import product
from typing import Final, NamedTuple

from tasks_app.databases.transactions import Tx, reading, run_idempotent_transaction
from tasks_app.domain.tasks.ledger.transitions import Ledger
from tasks_app.domain.tasks.records import rows
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.instants import US_PER_MS, US_PER_SECOND
from tasks_app.models import Handler, Queue
from tasks_app.states import Lane, TaskState

TASKS_MAX: Final = 500
HORIZON_US: Final = 15 * US_PER_SECOND
TOLERANCE_US: Final = 5 * US_PER_SECOND  # A backlog that is on time causes no writes.


class _Postponed(NamedTuple):
    available_at: int
    task_id: str
    attempts: int


def advance(principal: Principal, queue_ids: Collection[str], handler: str, *, delay_ms: int, interval_ms: int) -> int:
    """Makes one task due after `delay_ms`, and one more per interval. Returns how many waits it has shortened.

    Raises PermissionDenied for a queue outside the scope.
    """
    for queue_id in queue_ids:
        principal.require_queue(queue_id)
    offsets = range(delay_ms * US_PER_MS, HORIZON_US, max(1, interval_ms * US_PER_MS))[:TASKS_MAX]
    queues = Queue.objects.filter(namespace_id=principal.namespace_id, pk__in=queue_ids, paused=False)
    handlers = Handler.objects.filter(namespace_id=principal.namespace_id, handler=handler)
    with reading() as tx:
        groups = product(queues.values_list("pk", flat=True), handlers.values_list("pk", flat=True))
        first = sorted(task for group in groups for task in _first(tx, *group, limit=len(offsets)))
        turns = {task: tx.now_us + offset for task, offset in zip(first, offsets, strict=False)}
    late = {task: turn for task, turn in turns.items() if task.available_at > turn + TOLERANCE_US}
    return run_idempotent_transaction(partial(_move, turns=late)) if late else 0


def _first(tx: Tx, queue_id: str, handler_ref: int, *, limit: int) -> list[_Postponed]:
    """A wait that the task has asked for ends at `available_at`. An imposed one keeps the time at which it was due."""
    found = tx.rows(
        f"SELECT t.available_at, t.task_id, t.attempts FROM orbit_task t{tx.dialect.force_index('task_to_claim')}"
        " WHERE t.queue_id = %s AND t.state = 'SCHEDULED' AND t.lane = %s AND t.handler_ref = %s"
        " AND (SELECT w.until FROM orbit_wait w WHERE w.task_id = t.task_id AND w.attempt = t.attempts) < %s"
        " ORDER BY t.tier, t.dispatch_at LIMIT %s",
        [queue_id, Lane.OPEN.value, handler_ref, tx.now_us, limit],
    )
    return [_Postponed._make(row) for row in found]


def _move(tx: Tx, turns: dict[_Postponed, int]) -> int:
    ledger, moved = Ledger(tx), 0
    for row in rows.lock(tx, [task.task_id for task in turns], skip_locked=True).values():
        turn = turns.get(_Postponed(row.available_at, row.task_id, row.attempts))  # None if it has changed meanwhile
        if turn is not None and row.state is TaskState.SCHEDULED:
            ledger.note(row, changes={"available_at": turn})
            moved += 1
    ledger.flush()
    return moved
