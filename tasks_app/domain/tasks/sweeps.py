"""Sweeps: what time does to tasks. Every node runs them twice a second, in small batches.

One index names the rows whose time has come (`wake_at`, computed by the database), of each application apart. The
applications with such rows share each batch equally, so that nobody's task waits behind the backlog of another. Each
row is locked with SKIP LOCKED, looked at again, and moved by the row's own stored policy. A sweep that acts on an old
reading changes nothing.

A batch is one transaction. One that fails is done again in parts, until what fails stands alone: that is set aside for
a while and reported, and everything else goes on.
"""

from __future__ import annotations

import random
import time
from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial

from django.conf import settings

from tasks_app import dialect, faults, overload, telemetry
from tasks_app.domain.limits import resource_keys
from tasks_app.domain.set_aside import SetAside, is_lock, is_of_a_row, short_patience
from tasks_app.domain.tasks.attempts import apply_ending
from tasks_app.domain.tasks.rows import TaskRow, due_by_application, lock
from tasks_app.domain.tasks.transitions import Ledger
from tasks_app.endings import Report, ending_of
from tasks_app.hints import Hint, HintKind, publish
from tasks_app.instants import US_PER_SECOND
from tasks_app.states import AttemptState, EventType, Lane, Policy, RetryPriority, TaskState
from tasks_app.transactions import Tx, reading, unit

BATCH = 200
OVERLOAD_SHARE_MAX = 50  # rows of one application in a batch, while the node is overloaded
FLOODING_SHARE_MAX = 10  # and of one that floods it
APPLICATIONS_PER_BATCH = 50
RECHECK_BATCH = 50
AHEAD_US = US_PER_SECOND  # more than lies between two sweeps
LOCKED_SECONDS = 2.0  # so long a row that somebody held is looked past, and those behind it have their turn

_Due = tuple[str, str]  # application_id, task_id


@dataclass(frozen=True, slots=True)
class Swept:
    """How many rows were due for a look, and how many of them changed. `more`: sweep again at once."""

    seen: int
    changed: int
    more: bool = field(default=False, compare=False)


class _Line:
    """Whose turn it is, and what this process looks past at the head of the line."""

    def __init__(self) -> None:
        self.tasks: SetAside[_Due] = SetAside("task")
        self.applications: SetAside[str] = SetAside("application")
        self.locked: dict[_Due, float] = {}  # by somebody else, when they were looked at; until when to look past them
        self.last = ""  # application that had its turn
        self.expected: Sequence[tuple[str, int]] = ()  # application, its next `wake_at`: as the last sweep saw it

    def turn(self, waiting: Sequence[str]) -> list[str]:
        """The next applications of those, in the order of their ids, around and around."""
        if len(waiting) <= APPLICATIONS_PER_BATCH:
            return list(waiting)
        start = bisect_right(waiting, self.last)
        chosen = [*waiting[start:], *waiting[:start]][:APPLICATIONS_PER_BATCH]
        self.last = chosen[-1]
        return chosen

    def parts(self, due: Sequence[_Due]) -> list[list[_Due]]:
        """What failed before is tried by itself, behind the others."""
        found: dict[str, list[_Due]] = defaultdict(list)
        for one in due:
            found[one[0] if one in self.tasks or one[0] in self.applications else ""].append(one)
        return [found[name] for name in sorted(found)]


_line = _Line()


def sweep_due() -> Swept:
    """One batch of tasks whose `wake_at` has come: due, deadline, reservation or lease ended, yield delay over."""
    due, more = _next_due()
    if due:
        faults.point("sweep.read")
    changed = sum(_sweep(part) for part in _line.parts(due))
    if not more:
        _line.locked.clear()
    return Swept(len(due), changed, more)


def _next_due() -> tuple[list[_Due], bool]:
    """The same share of a batch for each application that has its turn, oldest first; and whether there is more."""
    # Not until the end of the line: the backlog of one tenant may put that off for as long as it likes.
    _line.locked = {one: until for one, until in _line.locked.items() if until > time.monotonic()}
    past = _line.tasks.resting() | _line.locked.keys()
    beside = Counter(application_id for application_id, _ in past)
    closed = _line.applications.resting()
    with reading() as tx:
        now_us = tx.now_us
        # A task that comes due leaves no event. If another node sweeps it, only this tells the workers here.
        publish(*(Hint(HintKind.CAME_DUE, application_id=one) for one, at in _line.expected if at <= now_us))
        _line.expected = due_by_application(tx, now_us + AHEAD_US)
        waiting = sorted(one for one, at in _line.expected if at <= now_us and one not in closed)
        turn = _line.turn(waiting)
        if not turn:
            return [], False
        share = {one: min(max(1, BATCH // len(turn)), _share_max(one)) for one in turn}
        arm = (
            f"SELECT application_id, task_id FROM orbit_task{dialect.force_index(tx.connection, 'task_to_wake')}"
            " WHERE application_id = %s AND wake_at <= %s ORDER BY wake_at LIMIT %s"
        )
        params = [value for one in turn for value in (one, now_us, share[one] + beside[one])]
        rows = tx.rows(dialect.union_all(tx.connection, [arm] * len(turn)), params)
    read = Counter(application_id for application_id, _ in rows)
    left = Counter(share)
    due = []
    for one in rows:
        if one not in past and left[one[0]]:
            left[one[0]] -= 1
            due.append(one)
    return due, len(turn) < len(waiting) or any(read[one] == share[one] + beside[one] for one in turn)


def _share_max(application_id: str) -> int:
    if application_id in overload.flooding:
        return FLOODING_SHARE_MAX
    return OVERLOAD_SHARE_MAX if overload.is_heavy else BATCH


def _sweep(due: Sequence[_Due]) -> int:
    """How many of these rows changed. Raises only what is no fault of any of them."""
    try:
        with short_patience():
            changed = unit(partial(_sweep_in, due=due))
    except Exception as error:
        if not is_of_a_row(error):
            raise
        parts = _divided(due, by_row=not is_lock(error))
        if len(parts) > 1:
            return sum(_sweep(part) for part in parts)
        application_id, task_id = due[0]
        with reading() as tx:
            row = tx.row("SELECT name FROM orbit_application WHERE application_id = %s", [application_id])
        name = application_id if row is None else row[0]
        if is_lock(error):
            _line.applications.failed(application_id, error, application=name)
        else:
            _line.tasks.failed(due[0], error, application=name, task_id=task_id)
        return 0
    faults.point("sweep.committed")
    for one in due:
        _line.tasks.worked(one)
        _line.applications.worked(one[0])
    return changed


def _divided(due: Sequence[_Due], *, by_row: bool) -> list[Sequence[_Due]]:
    """By application; the rows of one application in halves, down to one row. A lock that is held (of a counter, of a
    key) is in the way of all rows of the application."""
    of: dict[str, list[_Due]] = defaultdict(list)
    for one in due:
        of[one[0]].append(one)
    if len(of) > 1 or not by_row or len(due) == 1:
        return list(of.values())
    return [due[: len(due) // 2], due[len(due) // 2 :]]


def _sweep_in(tx: Tx, due: Sequence[_Due]) -> int:
    rows = lock(tx, [task_id for _, task_id in due], skip_locked=True)
    _line.locked.update(dict.fromkeys((one for one in due if one[1] not in rows), time.monotonic() + LOCKED_SECONDS))
    ledger = Ledger(tx)
    changed = sum(_wake(tx, ledger, row) for row in rows.values())
    ledger.flush()
    faults.point("sweep.before_commit")
    return changed


def _wake(tx: Tx, ledger: Ledger, row: TaskRow) -> bool:
    """Does to one locked task what its time asks for; False if it asks for nothing any more."""
    now = tx.now_us
    deadline_passed = row.deadline_at is not None and row.deadline_at <= now
    if row.state in (TaskState.SCHEDULED, TaskState.READY, TaskState.RESERVED) and deadline_passed:
        _tell_holder(ledger, row, "EXPIRED")
        ledger.move(row, TaskState.EXPIRED, event=EventType.EXPIRED)
        return True
    if row.state is TaskState.SCHEDULED and row.available_at <= now:
        ledger.move(row, TaskState.READY)
        return True
    if (
        row.state is TaskState.READY
        and row.lane == Lane.YIELDED
        and row.visible_at is not None
        and row.visible_at <= now
    ):
        ledger.enter_line(row)
        return True
    if row.lease_until is None or row.lease_until > now:
        return False
    if row.state is TaskState.RESERVED:
        _tell_holder(ledger, row, "LEASE_LOST")
        ledger.move(row, TaskState.READY)
        return True
    if row.state is TaskState.RUNNING:
        _lose(tx, ledger, row)
        return True
    return False


def _lose(tx: Tx, ledger: Ledger, row: TaskRow) -> None:
    """A running lease ran out: `endings.py` says what follows."""
    ending = ending_of(
        row.as_running(),
        Report.LEASE_ENDED,
        now_us=tx.now_us,
        max_losses=settings.ORBIT.max_losses,
        random_unit=random.random(),  # noqa: S311 - jitter
    )
    if row.attempt_id is not None:
        ledger.end_attempt(row.attempt_id, AttemptState.LOST)
    _tell_holder(ledger, row, "LEASE_LOST")
    apply_ending(ledger, row, ending, lower_priority=_lowers(tx, row))
    tx.after_commit(telemetry.LEASES_LOST.inc)


def _lowers(tx: Tx, row: TaskRow) -> bool:
    found = tx.row(
        "SELECT q.retry_priority, n.policy FROM orbit_queue q JOIN orbit_namespace n ON n.namespace_id = q.namespace_id"
        " WHERE q.queue_id = %s",
        [row.queue_id],
    )
    return found is not None and found[0] == RetryPriority.LOWER and found[1] == Policy.STRICT


def _tell_holder(ledger: Ledger, row: TaskRow, reason: str) -> None:
    if row.session_id is not None and row.attempt_id is not None:
        ledger.hint(
            Hint(
                HintKind.RESERVATION_REVOKED,
                namespace_id=row.namespace_id,
                queue_id=row.queue_id,
                task_id=row.task_id,
                session_id=row.session_id,
                attempt_id=row.attempt_id,
                detail=reason,
            )
        )


_keys: SetAside[int] = SetAside("resource_key")


def recheck_resource_keys() -> int:
    """Looks again at keys of which a waiter had to be passed over. Returns how many keys were looked at."""
    past = _keys.resting()
    with reading() as tx:
        rows = tx.rows(
            "SELECT resource_ref FROM orbit_resource_key WHERE recheck_at IS NOT NULL AND recheck_at <= %s"
            f" ORDER BY recheck_at LIMIT {RECHECK_BATCH + len(past)}",
            [tx.now_us],
        )
    refs = [ref for (ref,) in rows if ref not in past]
    for ref in refs:
        try:
            with short_patience():
                unit(partial(resource_keys.recheck, resource_ref=ref))
        except Exception as error:
            _keys.failed(ref, error, resource_ref=ref)
        else:
            _keys.worked(ref)
    return len(refs)
