"""Moves tasks whose time has come: due tasks, deadlines, expired leases. Every node sweeps twice a second.

An index on `wake_at`, which the database computes, lists such rows by application. The applications share each batch
equally, so that no task waits behind another tenant's backlog. Each row is locked with SKIP LOCKED and checked again,
so a stale read changes nothing.

A batch is one transaction. If it fails it is retried in parts, until the failing row stands alone; that row is reported
and set aside for a while.
"""

import time
from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Sequence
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
from tasks_app.runtime import overload
from tasks_app.runtime.hints import Hint, HintKind, publish
from tasks_app.runtime.set_aside import SetAside, is_lock_error, is_row_error, short_lock_timeout
from tasks_app.states import NOT_STARTED, EventType, Lane, TaskState

BATCH = 200
OVERLOAD_SHARE_MAX = 50  # rows of one application in a batch, while the node is overloaded
FLOODING_SHARE_MAX = 10  # and of one that floods it
APPLICATIONS_PER_BATCH = 50
RECHECK_BATCH = 50
AHEAD_US = US_PER_SECOND  # longer than the interval between two sweeps
LOCKED_SECONDS = 2.0  # for how long a row that was found locked is skipped, so that those behind it are swept


class _Due(NamedTuple):
    application_id: str
    task_id: str


@dataclass(frozen=True, slots=True)
class Swept:
    """How many rows were due, and how many of them changed. `more`: sweep again at once."""

    seen: int
    changed: int
    more: bool = field(default=False, compare=False)


class _SweepState:
    """Whose turn it is, and which rows this process skips."""

    def __init__(self) -> None:
        self.failing_tasks: SetAside[_Due] = SetAside("task")
        self.failing_applications: SetAside[str] = SetAside("application")
        self.locked: dict[_Due, float] = {}  # rows that were found locked, and until when to skip them
        self.last = ""  # the application that was served last
        self.expected: Sequence[tuple[str, int]] = ()  # (application, its next `wake_at`) as of the last sweep

    def turn(self, waiting: Sequence[str]) -> list[str]:
        """The next applications, round robin in the order of their ids."""
        if len(waiting) <= APPLICATIONS_PER_BATCH:
            return list(waiting)
        start = bisect_right(waiting, self.last)
        chosen = [*waiting[start:], *waiting[:start]][:APPLICATIONS_PER_BATCH]
        self.last = chosen[-1]
        return chosen

    def parts(self, due: Sequence[_Due]) -> list[list[_Due]]:
        """Splits a batch: what failed before is tried separately, after the others."""
        found: dict[str, list[_Due]] = defaultdict(list)
        for one in due:
            has_failed = one in self.failing_tasks or one.application_id in self.failing_applications
            found[one.application_id if has_failed else ""].append(one)
        return [found[name] for name in sorted(found)]


_state = _SweepState()


def sweep_due() -> Swept:
    """One batch of tasks whose `wake_at` has come: due, deadline, reservation or lease ended, yield delay over."""
    due, more = _next_due()
    if due:
        crash_points.point("sweep.read")
    changed = sum(_sweep(part) for part in _state.parts(due))
    if not more:
        _state.locked.clear()
    return Swept(len(due), changed, more)


def _next_due() -> tuple[list[_Due], bool]:
    """The same share of a batch for each application that has its turn, oldest first; and whether there is more."""
    # Entries expire by time: one tenant's backlog could keep the sweep from ever reaching its end.
    _state.locked = {one: until for one, until in _state.locked.items() if until > time.monotonic()}
    skipped = _state.failing_tasks.resting() | _state.locked.keys()
    skipped_count = Counter(application_id for application_id, _ in skipped)
    resting = _state.failing_applications.resting()
    with reading() as tx:
        now_us = tx.now_us
        # A task that comes due leaves no event. If another node sweeps it, only this hint wakes our workers.
        publish(*(Hint(HintKind.CAME_DUE, application_id=one) for one, at in _state.expected if at <= now_us))
        _state.expected = due_by_application(tx, now_us + AHEAD_US)
        waiting = sorted(one for one, at in _state.expected if at <= now_us and one not in resting)
        turn = _state.turn(waiting)
        if not turn:
            return [], False
        share = {one: min(max(1, BATCH // len(turn)), _share_max(one)) for one in turn}
        select_one = (
            f"SELECT application_id, task_id FROM orbit_task{dialect.force_index(tx.connection, 'task_to_wake')}"
            " WHERE application_id = %s AND wake_at <= %s ORDER BY wake_at LIMIT %s"
        )
        params = [value for one in turn for value in (one, now_us, share[one] + skipped_count[one])]
        rows = tx.rows(dialect.union_all(tx.connection, [select_one] * len(turn)), params)
    read = Counter(application_id for application_id, _ in rows)
    share_left = Counter(share)
    due = []
    for one in map(_Due._make, rows):
        if one not in skipped and share_left[one.application_id]:
            share_left[one.application_id] -= 1
            due.append(one)
    return due, len(turn) < len(waiting) or any(read[one] == share[one] + skipped_count[one] for one in turn)


def _share_max(application_id: str) -> int:
    if application_id in overload.flooding:
        return FLOODING_SHARE_MAX
    return OVERLOAD_SHARE_MAX if overload.is_heavy else BATCH


def _sweep(due: Sequence[_Due]) -> int:
    """Returns how many of these rows changed. Raises only errors that none of the rows caused."""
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
    of: dict[str, list[_Due]] = defaultdict(list)
    for one in due:
        of[one.application_id].append(one)
    if len(of) > 1 or not by_row or len(due) == 1:
        return list(of.values())
    return [due[: len(due) // 2], due[len(due) // 2 :]]


def _sweep_in(tx: Tx, due: Sequence[_Due]) -> int:
    rows = lock(tx, [task_id for _, task_id in due], skip_locked=True)
    _state.locked.update(
        dict.fromkeys((one for one in due if one.task_id not in rows), time.monotonic() + LOCKED_SECONDS)
    )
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
    """Rechecks the keys of which a locked waiter had to be skipped. Returns how many."""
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
