"""Applies time-based state changes: scheduled tasks that are due, passed deadlines and expired leases.

Every server sweeps periodically. A sweep selects a batch of due tasks without locks. In one transaction, it then locks
them with SKIP LOCKED and checks each again, so a stale read changes nothing.

A batch that fails is split and tried again: first by application, then into halves. Once the cause is isolated, that
row or application is reported and skipped for a while.
"""

import threading
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from tasks_app.databases import crash_points
from tasks_app.databases.transactions import Tx, run_transaction
from tasks_app.domain.core.attempts.fallbacks import log_fallback
from tasks_app.domain.core.attempts.finishing import expire_lease
from tasks_app.domain.core.ledger import restored
from tasks_app.domain.core.ledger.transitions import Ledger
from tasks_app.domain.core.records import wake_index
from tasks_app.domain.core.records.inquiry_rows import Declarations
from tasks_app.domain.core.records.rows import TaskRow, lock
from tasks_app.domain.core.sweeps.selection import LOOKAHEAD_US, BatchSelector, DueTask
from tasks_app.domain.merging import stopping_tasks
from tasks_app.domain.workflows import waits
from tasks_app.runtime.failure_backoff import is_lock_error, may_be_caused_by_a_row, short_lock_timeout
from tasks_app.runtime.hints import Hint, HintKind, subscribe
from tasks_app.runtime.overload import UNLOADED, Load
from tasks_app.runtime.periodic import PAUSE_SECONDS_MIN
from tasks_app.states import NOT_STARTED, EventType, TaskState

_selector = BatchSelector()

Part = Sequence[DueTask]


@dataclass(frozen=True, slots=True)
class Swept:
    """`seen` counts the due rows. If `more` is set, sweep again immediately."""

    seen: int
    changed: int
    more: bool = field(default=False, compare=False)


def sweep_due(load: Load = UNLOADED) -> Swept:
    due, more = _selector.next_batch(load)
    if due:
        crash_points.point("sweep.read")
    changed = run_isolating_failures(_sweep_batch, due, _selector)
    if not more:
        _selector.stop_skipping_busy_tasks()
    return Swept(len(due), changed, more)


def next_due_at() -> float:
    return _selector.next_due_at


def next_sweep_sql(tx: Tx) -> str:
    """Returns a query for the time from which sweeps are needed, which is shortly before the first task is due."""
    # The last sweep saw tasks that are due or nearly due. Even if another server sweeps them, this one must sweep to
    # wake its own workers. The time 0 means at once.
    if _selector.expected:
        return "SELECT 0"
    return f"SELECT ({wake_index.next_due_sql(tx, LOOKAHEAD_US)}) - {LOOKAHEAD_US}"


def _sweep_batch(due: Sequence[DueTask]) -> int:
    def run(tx: Tx) -> tuple[int, list[DueTask]]:
        rows = lock(tx, [task.task_id for task in due], skip_locked=True)
        busy = [task for task in due if task.task_id not in rows]

        ledger = Ledger(tx)
        declarations = Declarations(tx, rows.values())
        postponed = stopping_tasks.postponements(tx, rows.values())
        due_since = waits.held_back_since(tx, rows.values())
        changed = 0
        for task_id, row in rows.items():
            if _apply_due_transition(ledger, row, declarations, due_since.get(task_id), postponed.get(task_id)):
                changed += 1
        ledger.flush()
        crash_points.point("sweep.before_commit")
        return changed, busy

    changed, busy = run_transaction(run)
    _selector.skip_busy_tasks(busy)
    return changed


def _apply_due_transition(
    ledger: Ledger, row: TaskRow, declarations: Declarations, due_since: int | None, next_check_at: int | None
) -> bool:
    """Applies what is due to one locked task, or returns False if nothing is due any more.

    `due_since` is when a task was first due, if its worker or Orbit has delayed it since. With `next_check_at`, the
    task must wait until then, because a canceled task with the same unique key is still running.
    """
    now = ledger.tx.now_us
    if row.state in NOT_STARTED and row.is_past_deadline(now):
        ledger.notify_holder(row, HintKind.ATTEMPT_REVOKED, "EXPIRED")
        ledger.move(row, TaskState.EXPIRED, event=EventType.EXPIRED)
    elif row.state is TaskState.SCHEDULED and row.available_at <= now:
        _wake_scheduled(ledger, row, due_since, next_check_at)
    elif row.yield_has_ended(now):
        ledger.requeue_yielded(row)
    elif row.state is TaskState.RESERVED and not row.has_lease(now):
        ledger.notify_holder(row, HintKind.ATTEMPT_REVOKED, "LEASE_LOST")
        ledger.move(row, TaskState.READY)
    elif row.state is TaskState.RUNNING and not row.has_lease(now):
        ledger.notify_holder(row, HintKind.ATTEMPT_REVOKED, "LEASE_LOST")
        expire_lease(ledger, row, declarations)
    else:
        return False
    return True


def _wake_scheduled(ledger: Ledger, row: TaskRow, due_since: int | None, next_check_at: int | None) -> None:
    if restored.must_not_start(row):
        restored.make_unknown(ledger, row)
    elif next_check_at is not None:
        ledger.note(row, changes={"available_at": next_check_at})
    elif due_since is not None:
        # The task's time in the queue includes that delay.
        ledger.move(row, TaskState.READY, changes={"available_at": due_since})
    else:
        ledger.move(row, TaskState.READY)


def run_isolating_failures(sweep: Callable[[Part], int], due: Part, selector: BatchSelector) -> int:
    """Applies `sweep` to the due tasks, splitting the parts that fail. Returns how many tasks it changed.

    An error that no row can have caused is raised.
    """
    changed = 0
    parts: list[Part] = [*selector.split_off_earlier_failures(due)]
    while parts:
        part = parts.pop(0)
        try:
            with short_lock_timeout():
                changed += sweep(part)
        except Exception as error:
            if not may_be_caused_by_a_row(error):
                raise
            if len(part) > 1 and not is_lock_error(error):
                log_fallback("sweep", error)
            parts = _split_or_skip(part, error, selector) + parts
        else:
            crash_points.point("sweep.committed")
            selector.record_success(part)
    return changed


def _split_or_skip(failed: Part, error: Exception, selector: BatchSelector) -> list[Part]:
    """Returns the smaller parts to try next, or none if the cause is isolated and will be skipped."""
    applications = _by_application(failed)
    if len(applications) > 1:
        return applications
    if is_lock_error(error):  # A locked counter or key blocks every row of the application.
        selector.record_locked_application(failed[0].application_id, error)
        return []
    if len(failed) == 1:
        selector.record_failed_task(failed[0], error)
        return []
    middle = len(failed) // 2
    return [failed[:middle], failed[middle:]]


def _by_application(due: Part) -> list[Part]:
    groups: dict[str, list[DueTask]] = defaultdict(list)
    for task in due:
        groups[task.application_id].append(task)
    return list(groups.values())


class Sweeper:
    """A maintenance loop calls `step` periodically, at `sweeps.next_due_at()`, and whenever `wakeup` is set."""

    def __init__(self, load: Load = UNLOADED) -> None:
        self.wakeup = threading.Event()
        self._load = load
        self._is_listening = False
        self._rests_until = 0.0

    def step(self) -> bool:
        """Sweeps one batch. Returns True to be called again at once."""
        if not self._is_listening:
            self._is_listening = True
            subscribe(self._on_hint)
        time.sleep(max(0.0, self._rests_until - time.monotonic()))  # A stream of hints must not sweep without a pause.
        swept = sweep_due(self._load)
        if swept.more:
            return True
        self._rests_until = time.monotonic() + PAUSE_SECONDS_MIN
        if swept.changed:  # It has learned only each application's earliest due time. Another sweep finds the next.
            self.wakeup.set()
        return False

    def _on_hint(self, hint: Hint) -> None:
        if hint.kind is HintKind.DUE_SOON:
            self.wakeup.set()
