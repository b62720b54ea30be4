"""Makes delayed and retrying tasks due at an operator's request, and postponed tasks at a worker's.

Only `available_at` changes. The sweep and the claim then treat the task like any other that has become due, so every
pause and limit applies. Becoming due has no event and keeps the revision. A bulk request leaves out the tasks that have
changed since `as_of`, so that it does not hasten a task again after another failure.

A worker *postpones* a task, for example to keep a rate limit. If it can run such tasks sooner than it expected, it
advances only those that it can run within `HORIZON_US`, so the cost does not grow with their number.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from functools import partial
from itertools import product
from typing import Final, NamedTuple

from django.db.models import Q

from tasks_app.databases.dialect import Query
from tasks_app.databases.index_hints import with_ids
from tasks_app.databases.transactions import Tx, reading, run_idempotent_transaction
from tasks_app.domain.audit import Actor
from tasks_app.domain.core.ledger.transitions import Ledger
from tasks_app.domain.core.records import rows
from tasks_app.domain.queries import task_lists
from tasks_app.domain.queries.task_filters import TaskFilter
from tasks_app.domain.sequences import sequences
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.domain.workflows import waits
from tasks_app.errors import FailedPrecondition, NotFound, OrbitError, PermissionDenied, RevisionConflict
from tasks_app.instants import US_PER_MS, US_PER_SECOND, format_rfc3339, to_datetime
from tasks_app.models import Handler, Queue, Task
from tasks_app.states import NOT_STARTED, Lane, TaskState

AUDIT_ACTION: Final = "task.run_now"
PAGE_TASKS_MAX: Final = 200
IS_DELAYED: Final = Q(attempts=0)  # among SCHEDULED tasks
# Matches the SCHEDULED tasks that are delayed or wait for a retry, unless they are behind the head of a sequence.
# `select_page` has the same conditions in SQL.
CAN_RUN_EARLY: Final = (Q(lane=Lane.BACK_OFF) | IS_DELAYED) & ~sequences.IS_BEHIND
_WORKFLOW_WAIT: Final = "the task's own code waits for a time, a signal or child tasks, and would only wait again"
_ALREADY_DUE: Final = "the task is already due, but is held back, for example by a rate limit"

TASKS_MAX: Final = 500
HORIZON_US: Final = 15 * US_PER_SECOND
TOLERANCE_US: Final = 5 * US_PER_SECOND  # A wait is shortened only if that saves more than this.


def run_now(principal: Principal, task_id: str, *, revision: int, reason: str | None, actor: Actor) -> None:
    def run(tx: Tx) -> None:
        ledger = Ledger(tx)
        _make_due(ledger, rows.lock_own(tx, principal, task_id), revision, reason, actor)
        ledger.flush()

    run_idempotent_transaction(run)


def run_many_now(
    principal: Principal, revisions: Mapping[str, int], *, reason: str | None, actor: Actor
) -> dict[str, OrbitError | None]:
    """Makes the tasks due, and returns for each the error that refused it, or None."""

    def run(tx: Tx) -> dict[str, OrbitError | None]:
        refusals: dict[str, OrbitError | None] = dict.fromkeys(revisions)
        ledger = Ledger(tx)
        locked = rows.lock(tx, revisions)
        for task_id, revision in revisions.items():
            try:
                _make_due(ledger, rows.require_visible(principal, locked.get(task_id)), revision, reason, actor)
            except (NotFound, PermissionDenied, FailedPrecondition, RevisionConflict) as refusal:
                refusals[task_id] = refusal
        ledger.flush()
        return refusals

    return run_idempotent_transaction(run)


def _make_due(ledger: Ledger, row: rows.TaskRow, revision: int, reason: str | None, actor: Actor) -> None:
    now_us = ledger.tx.now_us
    if row.state not in NOT_STARTED:
        message = f"only a delayed or retrying task can be run now; this one is {row.state.value}"
        raise rows.wrong_state(row, "cannot be run now", message)
    sequences.require_turn(row, "cannot be run now")
    rows.require_revision(row, revision)  # A task that has failed again keeps its new backoff.
    if row.state is not TaskState.SCHEDULED or row.available_at <= now_us:
        return
    # A workflow's wait cannot be cut short. If its end has already passed, a worker or Orbit is holding the task back,
    # and that cannot be overridden either.
    wait = waits.current(ledger.tx, row) if row.attempts else None
    if wait is not None:
        is_already_due = wait.until is not None and wait.until <= now_us
        raise rows.wrong_state(row, "cannot be run now", _ALREADY_DUE if is_already_due else _WORKFLOW_WAIT)
    data = {"attempt": row.attempts + 1, "was_due_at": format_rfc3339(row.available_at)}
    ledger.note(row, changes={"available_at": now_us})
    ledger.write_audit(actor, AUDIT_ACTION, row, revision=revision, reason=reason, data=data)


@dataclass(frozen=True, slots=True)
class Criteria:
    queue_id: str | None
    handler: str | None
    fairness_key: str | None
    error_code: str | None
    delayed: bool  # whether to include delayed tasks, besides those that wait for a retry
    tag: str | None = None


def select_page(
    principal: Principal, criteria: Criteria, *, as_of: int, after: str | None
) -> tuple[dict[str, int], str | None]:
    """Returns the revisions of the next matches that are unchanged since `as_of`, and where to continue."""
    wanted = TaskFilter(
        queue_id=criteria.queue_id,
        states=[TaskState.SCHEDULED],
        handler=criteria.handler,
        fairness_key=criteria.fairness_key,
        tag=criteria.tag,
        created_to=as_of + 1,  # The bound is exclusive.
    )
    has_wanted_wait = "(t.lane = %s OR t.attempts = 0)" if criteria.delayed else "t.lane = %s"
    conditions: list[Query] = [
        (has_wanted_wait, [Lane.BACK_OFF.value]),
        ("t.available_at > %s", [as_of]),
        (f"NOT {sequences.IS_BEHIND_SQL}", []),
    ]
    if criteria.error_code is not None:
        conditions.append(("t.error_code = %s", [criteria.error_code]))
    task_ids, position = task_lists.matching_ids(principal, wanted, limit=PAGE_TASKS_MAX, after=after, also=conditions)
    if not task_ids:
        return {}, position
    unchanged = with_ids(Task, task_ids).filter(updated_at__lte=to_datetime(as_of))
    return dict(unchanged.values_list("task_id", "revision")), position


class _Postponed(NamedTuple):
    available_at: int
    task_id: str
    attempts: int


def advance_postponed(
    principal: Principal, queue_ids: Collection[str], handler: str, *, delay_ms: int, interval_ms: int
) -> int:
    """Makes a handler's first postponed task due after `delay_ms`, and one more per interval.

    Returns how many waits it has shortened.
    """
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
    """Returns the handler's first postponed tasks in the queue.

    A postponement moves `available_at`, and stores the original due time in `orbit_wait.until`. So such a task is
    still SCHEDULED although its `until` has passed.
    """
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
        # The lookup fails if the task has been moved or has run since it was read.
        due_at = due_times.get(_Postponed(row.available_at, row.task_id, row.attempts))
        if due_at is not None and row.state is TaskState.SCHEDULED:
            ledger.note(row, changes={"available_at": due_at})
            moved += 1
    ledger.flush()
    return moved
