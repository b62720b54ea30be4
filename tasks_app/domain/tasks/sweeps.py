"""Applies time-based state changes: scheduled tasks that are due, passed deadlines and expired leases.

Every node sweeps periodically. An index on the generated column `wake_at` lists the due rows by application. The
applications share each batch equally, so that no task waits behind another tenant's backlog. Each row is locked with
SKIP LOCKED and checked again, so a stale read changes nothing.

A batch is one transaction. If it fails, it is split and retried until the failing row is isolated. That row is reported
and skipped for a while.
"""

import time
from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from tasks_app.databases import crash_points, dialect
from tasks_app.databases.transactions import Tx, database_now_us, reading, run_transaction
from tasks_app.domain.limits import resource_keys
from tasks_app.domain.tasks import attempts
from tasks_app.domain.tasks.rows import TaskRow, due_by_application, lock
from tasks_app.domain.tasks.transitions import Ledger
from tasks_app.instants import US_PER_SECOND
from tasks_app.models import Application, ResourceKey
from tasks_app.runtime.hints import Hint, HintKind, publish
from tasks_app.runtime.overload import UNLOADED, Load
from tasks_app.runtime.set_aside import SetAside, is_lock_error, is_row_error, short_lock_timeout
from tasks_app.states import NOT_STARTED, EventType, Lane, TaskState

BATCH = 200
OVERLOAD_SHARE_MAX = 50  # rows of one application in a batch, while the node is overloaded
FLOODING_SHARE_MAX = 10  # rows of an application that is flooding the node
APPLICATIONS_PER_BATCH = 50
RECHECK_BATCH = 50
AHEAD_US = US_PER_SECOND  # longer than the interval between two sweeps
LOCKED_SECONDS = 2.0  # how long a locked row is skipped, so that the rows behind it are swept


class _Due(NamedTuple):
    application_id: str
    task_id: str


class _Batch(NamedTuple):
    due: list[_Due]
    more: bool  # more tasks may be due than fit into this batch


@dataclass(frozen=True, slots=True)
class Swept:
    """How many rows were due, and how many of them changed. If `more` is set, sweep again immediately."""

    seen: int
    changed: int
    more: bool = field(default=False, compare=False)


class _SweepState:
    """What this process remembers between sweeps: the round-robin position and the rows to skip."""

    def __init__(self) -> None:
        self.failing_tasks: SetAside[_Due] = SetAside("task")
        self.failing_applications: SetAside[str] = SetAside("application")
        self.locked: dict[_Due, float] = {}  # rows that were found locked, and until when to skip them
        self.last = ""  # the application that was served last
        self.expected: Sequence[tuple[str, int]] = ()  # (application, its next `wake_at`) as of the last sweep

    def tasks_to_skip(self) -> set[_Due]:
        """Returns the tasks that failed or were found locked recently."""
        # Entries expire by time, because one tenant's backlog could keep the sweep from ever reaching its end.
        self.locked = {task: until for task, until in self.locked.items() if until > time.monotonic()}
        return self.failing_tasks.resting() | self.locked.keys()

    def turn(self, waiting: Sequence[str]) -> list[str]:
        """Returns the next applications to serve, round robin in the order of their ids."""
        if len(waiting) <= APPLICATIONS_PER_BATCH:
            return list(waiting)
        start = bisect_right(waiting, self.last)
        chosen = [*waiting[start:], *waiting[:start]][:APPLICATIONS_PER_BATCH]
        self.last = chosen[-1]
        return chosen

    def parts(self, due: Sequence[_Due]) -> list[list[_Due]]:
        """Splits a batch so that rows that failed before are tried separately, after the others."""
        found: dict[str, list[_Due]] = defaultdict(list)
        for one in due:
            has_failed = one in self.failing_tasks or one.application_id in self.failing_applications
            found[one.application_id if has_failed else ""].append(one)
        return [found[name] for name in sorted(found)]


_state = _SweepState()


def sweep_due(load: Load = UNLOADED) -> Swept:
    """Processes one batch of tasks whose `wake_at` has passed."""
    due, more = _next_due(load)
    if due:
        crash_points.point("sweep.read")
    changed = sum(_sweep(part) for part in _state.parts(due))
    if not more:
        _state.locked.clear()
    return Swept(len(due), changed, more)


def _next_due(load: Load) -> _Batch:
    """Reads the next batch: an equal share for each application whose turn it is, oldest tasks first."""
    skipped = _state.tasks_to_skip()
    skipped_applications = _state.failing_applications.resting()
    with reading() as tx:
        waiting = sorted(_applications_with_due_tasks(tx) - skipped_applications)
        turn = _state.turn(waiting)
        if not turn:
            return _Batch([], more=False)
        equal_share = max(1, BATCH // len(turn))
        shares = {application_id: min(equal_share, _share_max(application_id, load)) for application_id in turn}
        # Read extra rows, so that skipped tasks do not use up an application's share.
        skipped_counts = Counter(task.application_id for task in skipped)
        limits = {application_id: share + skipped_counts[application_id] for application_id, share in shares.items()}
        rows = _read_due(tx, limits)
    read_counts = Counter(row.application_id for row in rows)
    reached_a_limit = any(read_counts[application_id] == limit for application_id, limit in limits.items())
    due = _within_shares([row for row in rows if row not in skipped], shares)
    return _Batch(due, more=reached_a_limit or len(turn) < len(waiting))


def _applications_with_due_tasks(tx: Tx) -> set[str]:
    """Returns the applications that have due tasks, and wakes the workers of those that were expected to have some."""
    now_us = tx.now_us
    # A task that becomes due writes no event. If another node sweeps it, only this hint wakes this node's workers.
    came_due = [application_id for application_id, wake_at in _state.expected if wake_at <= now_us]
    publish(*(Hint(HintKind.CAME_DUE, application_id=application_id) for application_id in came_due))
    _state.expected = due_by_application(tx, now_us + AHEAD_US)
    return {application_id for application_id, wake_at in _state.expected if wake_at <= now_us}


def _read_due(tx: Tx, limits: Mapping[str, int]) -> list[_Due]:
    """Reads the oldest due tasks of each application, up to its limit, in one query and without locks."""
    select_one = (
        f"SELECT application_id, task_id FROM orbit_task{dialect.force_index(tx.connection, 'task_to_wake')}"
        " WHERE application_id = %s AND wake_at <= %s ORDER BY wake_at LIMIT %s"
    )
    params = [value for application_id, limit in limits.items() for value in (application_id, tx.now_us, limit)]
    rows = tx.rows(dialect.union_all(tx.connection, [select_one] * len(limits)), params)
    return [_Due._make(row) for row in rows]


def _within_shares(tasks: Sequence[_Due], shares: Mapping[str, int]) -> list[_Due]:
    """Keeps the first tasks of each application, up to its share."""
    left = Counter(shares)
    kept = []
    for task in tasks:
        if left[task.application_id]:
            left[task.application_id] -= 1
            kept.append(task)
    return kept


def _share_max(application_id: str, load: Load) -> int:
    if application_id in load.flooding:
        return FLOODING_SHARE_MAX
    return OVERLOAD_SHARE_MAX if load.is_heavy else BATCH


def _sweep(due: Sequence[_Due]) -> int:
    """Sweeps these rows and returns how many changed. Raises only errors that no particular row caused."""
    try:
        with short_lock_timeout():
            changed = run_transaction(partial(_sweep_in, due=due))
    except Exception as error:
        if not is_row_error(error):
            raise
        parts = _split(due, by_row=not is_lock_error(error))
        if len(parts) > 1:
            return sum(_sweep(part) for part in parts)
        application_id, task_id = due[0]
        name = Application.objects.filter(pk=application_id).values_list("name", flat=True).first() or application_id
        if is_lock_error(error):
            _state.failing_applications.failed(application_id, error, application=name)
        else:
            _state.failing_tasks.failed(due[0], error, application=name, task_id=task_id)
        return 0
    crash_points.point("sweep.committed")
    for one in due:
        _state.failing_tasks.worked(one)
        _state.failing_applications.worked(one.application_id)
    return changed


def _split(due: Sequence[_Due], *, by_row: bool) -> list[Sequence[_Due]]:
    """Splits by application, then in halves. A held lock (of a counter or key) blocks all rows of its application."""
    by_application: dict[str, list[_Due]] = defaultdict(list)
    for one in due:
        by_application[one.application_id].append(one)
    if len(by_application) > 1 or not by_row or len(due) == 1:
        return list(by_application.values())
    return [due[: len(due) // 2], due[len(due) // 2 :]]


def _sweep_in(tx: Tx, due: Sequence[_Due]) -> int:
    rows = lock(tx, [task_id for _, task_id in due], skip_locked=True)
    locked_by_others = [task for task in due if task.task_id not in rows]
    _state.locked.update(dict.fromkeys(locked_by_others, time.monotonic() + LOCKED_SECONDS))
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
    elif row.lane == Lane.YIELDED and row.visible_at is not None and row.visible_at <= now:
        ledger.requeue_yielded(row)
    elif row.state is TaskState.RESERVED and not row.has_lease(now):
        ledger.notify_holder(row, HintKind.ATTEMPT_REVOKED, "LEASE_LOST")
        ledger.move(row, TaskState.READY)
    elif row.state is TaskState.RUNNING and not row.has_lease(now):
        ledger.notify_holder(row, HintKind.ATTEMPT_REVOKED, "LEASE_LOST")
        attempts.expire_lease(ledger, row)
    else:
        return False
    return True


_keys: SetAside[int] = SetAside("resource_key")


def recheck_resource_keys() -> int:
    """Rechecks the resource keys for which a waiting task was skipped because it was locked. Returns how many."""
    skipped = _keys.resting()
    due = ResourceKey.objects.filter(recheck_at__lte=database_now_us()).order_by("recheck_at")
    refs = [ref for ref in due.values_list("pk", flat=True)[: RECHECK_BATCH + len(skipped)] if ref not in skipped]
    for ref in refs:
        try:
            with short_lock_timeout():
                run_transaction(partial(resource_keys.recheck, resource_ref=ref))
        except Exception as error:
            _keys.failed(ref, error, resource_ref=ref)
        else:
            _keys.worked(ref)
    return len(refs)
