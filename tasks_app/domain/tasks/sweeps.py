"""Applies time-based state changes: scheduled tasks that are due, passed deadlines and expired leases.

Every node sweeps periodically. `sweep_batches.py` selects a batch of due tasks without locks. Each row is then locked
with SKIP LOCKED and checked again, so a stale read changes nothing.

A batch is one transaction. If it fails, it is split and retried until the cause is isolated: one row, or one
application whose counters are locked. That row or application is reported and skipped for a while.
"""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial

from tasks_app.databases import crash_points
from tasks_app.databases.transactions import Tx, run_transaction
from tasks_app.domain.tasks.attempt_finish import expire_lease
from tasks_app.domain.tasks.rows import TaskRow, lock
from tasks_app.domain.tasks.sweep_batches import BatchSelector, DueTask
from tasks_app.domain.tasks.transitions import Ledger
from tasks_app.runtime.failure_backoff import is_lock_error, may_be_caused_by_a_row, short_lock_timeout
from tasks_app.runtime.hints import HintKind
from tasks_app.runtime.overload import UNLOADED, Load
from tasks_app.states import NOT_STARTED, EventType, TaskState

_selector = BatchSelector()  # keeps the round-robin position and the rows to skip between sweeps


@dataclass(frozen=True, slots=True)
class Swept:
    """How many rows were due, and how many of them changed. If `more` is set, sweep again immediately."""

    seen: int
    changed: int
    more: bool = field(default=False, compare=False)


def sweep_due(load: Load = UNLOADED) -> Swept:
    """Processes one batch of tasks whose `wake_at` has passed: the time at which their next transition is due."""
    due, more = _selector.next_batch(load)
    if due:
        crash_points.point("sweep.read")
    changed = 0
    for part in _selector.split_off_earlier_failures(due):
        changed += _sweep_batch(part)
    if not more:
        _selector.clear_locked_tasks()  # The backlog is done, so the next sweep retries the rows that were locked.
    return Swept(len(due), changed, more)


def _sweep_batch(due: Sequence[DueTask]) -> int:
    """Sweeps these rows and returns how many changed. Raises only errors that no particular row caused."""
    try:
        with short_lock_timeout():
            changed = run_transaction(partial(_sweep_in, due=due))
    except Exception as error:
        if not may_be_caused_by_a_row(error):
            raise
        return _isolate_failure(due, error)
    crash_points.point("sweep.committed")
    _selector.record_success(due)
    return changed


def _sweep_in(tx: Tx, due: Sequence[DueTask]) -> int:
    """Runs the transaction of one batch, and returns how many rows changed."""
    rows = lock(tx, [task.task_id for task in due], skip_locked=True)
    _selector.record_locked_tasks(task for task in due if task.task_id not in rows)
    ledger = Ledger(tx)
    changed = sum(_apply_due_transition(ledger, row) for row in rows.values())
    ledger.flush()
    crash_points.point("sweep.before_commit")
    return changed


def _apply_due_transition(ledger: Ledger, row: TaskRow) -> bool:
    """Applies what is due to one locked task; False if nothing is due any more."""
    now = ledger.tx.now_us
    if row.state in NOT_STARTED and row.is_past_deadline(now):
        ledger.notify_holder(row, HintKind.ATTEMPT_REVOKED, "EXPIRED")
        ledger.move(row, TaskState.EXPIRED, event=EventType.EXPIRED)
    elif row.state is TaskState.SCHEDULED and row.available_at <= now:
        ledger.move(row, TaskState.READY)
    elif row.yield_has_ended(now):
        ledger.requeue_yielded(row)  # A READY task that was hidden for a while, to let higher priorities run.
    elif row.state is TaskState.RESERVED and not row.has_lease(now):
        ledger.notify_holder(row, HintKind.ATTEMPT_REVOKED, "LEASE_LOST")
        ledger.move(row, TaskState.READY)
    elif row.state is TaskState.RUNNING and not row.has_lease(now):
        ledger.notify_holder(row, HintKind.ATTEMPT_REVOKED, "LEASE_LOST")
        expire_lease(ledger, row)  # The task is retried, fails or becomes UNKNOWN.
    else:
        return False
    return True


def _isolate_failure(due: Sequence[DueTask], error: Exception) -> int:
    """Sweeps a failed batch in parts, or reports and skips the cause once it is known. Returns the rows changed."""
    applications = _by_application(due)
    if len(applications) > 1:
        return sum(_sweep_batch(part) for part in applications)
    if is_lock_error(error):  # A locked counter or key blocks every row of the application.
        _selector.record_locked_application(due[0].application_id, error)
        return 0
    if len(due) == 1:
        _selector.record_failed_task(due[0], error)
        return 0
    middle = len(due) // 2
    return _sweep_batch(due[:middle]) + _sweep_batch(due[middle:])


def _by_application(due: Sequence[DueTask]) -> list[Sequence[DueTask]]:
    groups: dict[str, list[DueTask]] = defaultdict(list)
    for task in due:
        groups[task.application_id].append(task)
    return list(groups.values())
