"""Suspends a task until a time, a signal or the end of all its children.

Such a task is SCHEDULED like any other that is not due: `available_at` is when its wait ends at the latest, and a sweep
wakes it. What may end the wait earlier is stored in `orbit_wait`.

A task can also be SCHEDULED although it has nothing to wait for. A worker has *postponed* it if it cannot run it yet,
for example because of a Celery rate limit. It is *throttled* if it keeps restarting without progress. In both cases,
`orbit_wait.until` is when it was due, and `available_at` is later.

The row in `orbit_wait` outlasts the wait, so it counts only while its `attempt` is the task's last one.
"""

import json
from collections.abc import Iterable
from typing import Any, Final, NamedTuple

from tasks_app.contract.retries import THROTTLE_US_MAX, throttle_us
from tasks_app.databases import dialect
from tasks_app.databases.dialect import Preparable
from tasks_app.databases.transactions import Tx
from tasks_app.domain.core.ledger.transitions import Ledger
from tasks_app.domain.core.records.rows import TaskRow
from tasks_app.domain.workflows import step_records
from tasks_app.instants import NEVER_AT, US_PER_MS, format_rfc3339
from tasks_app.limits import SIGNAL_PREFIX
from tasks_app.observability import telemetry
from tasks_app.rules.attempt_items import FinishItem, Wait, error_json
from tasks_app.runtime.hints import Hint, HintKind
from tasks_app.states import EventType, Lane, Steps, TaskState

IDLE_RESTARTS_FREE: Final = 5  # A task is throttled after this many restarts without progress.
_COLUMNS = ("task_id", "attempt", "until", "signals", "child_id")


class StoredWait(NamedTuple):
    until: int | None
    signals: str  # a JSON list of names
    child_id: str | None


def suspend(ledger: Ledger, row: TaskRow, item: FinishItem) -> None:
    """Ends a running attempt in its wait or snooze. If there is nothing left to wait for, the task is due at once.

    A wait with an error is a retry that a library such as Celery counts itself, outside Orbit's retry policy.
    """
    tx = ledger.tx
    if item.snooze is None:
        assert item.wait is not None
        wait, error, is_postponed = item.wait, item.error, item.postponed
    else:
        wait, error, is_postponed = Wait(tx.now_us + item.snooze.after_ms * US_PER_MS), None, False
        sql = "UPDATE orbit_attempt SET snoozed_until = %s WHERE attempt_id = %s"
        ledger.also(sql, [wait.until, item.ref.attempt_id])
    until = None if wait.until is None else max(wait.until, tx.now_us)
    child_id = last_unfinished_child(tx, row.task_id) if wait.children else None
    have_children_ended = wait.children and child_id is None
    due_at = NEVER_AT if until is None else until
    if _is_signaled(tx, row, wait) or have_children_ended:
        due_at = tx.now_us
    due_at = _throttled_due_at(tx, row, due_at)

    data = _event_data(row, wait)
    if wait.children:
        # The last child may end while this commits, so the parent is checked again after the commit.
        ledger.hint(Hint(HintKind.CHILD_ENDED, namespace_id=row.namespace_id, task_id=row.task_id))
    signals = json.dumps(wait.signals, ensure_ascii=False)
    # A postponed task has asked for no wait, so its `until` is when it was due before this attempt.
    own_wait_end = row.available_at if is_postponed else until
    values = (row.task_id, row.attempts, own_wait_end, signals, child_id)
    ledger.also(*tx.dialect.insert_or_replace("orbit_wait", "task_id", _COLUMNS, [values]))
    tx.after_commit(telemetry.WAITS.inc)

    # A wait uses up no attempt. It also resets `losses`: reaching a wait shows that the task does not crash its
    # workers, and a task that polls for a month must survive their restarts.
    changes: dict[str, Any] = {"available_at": due_at, "max_attempts": row.max_attempts + 1, "losses": 0}
    state = TaskState.SCHEDULED if due_at > tx.now_us else TaskState.READY
    if error is not None:
        changes |= {"error": error_json(error.code, error.message, error.details), "error_code": error.code}
        data["error_code"] = error.code
        ledger.move(row, state, event=EventType.RETRY_SCHEDULED, data=data, changes=changes)
        return
    # By default, the ledger puts a SCHEDULED task in BACK_OFF, the lane of retries, which an operator may run early.
    # That suits a snoozed task. A task in any other wait would only wait again if it ran early, so it gets OPEN.
    if item.snooze is not None:
        data["snoozed"] = True
    elif state is TaskState.SCHEDULED:
        changes["lane"] = Lane.OPEN.value
    ledger.move(row, state, event=EventType.WAITING, data=data, changes=changes)


def _event_data(row: TaskRow, wait: Wait) -> dict[str, Any]:
    data: dict[str, Any] = {"attempt": row.attempts}
    if wait.until is not None:
        data["until"] = format_rfc3339(wait.until)
    if wait.signals:
        data["signals"] = list(wait.signals)
    if wait.children:
        data["children"] = True
    return data


def held_back_since(tx: Tx, rows: Iterable[TaskRow]) -> dict[str, int]:
    """Returns when each of the postponed or throttled tasks among `rows` was due, by ID.

    Their place in the dispatch order and their time in the queue count from then.
    """
    resuming = {row.task_id: row for row in rows if row.state is TaskState.SCHEDULED and row.attempts}
    if not resuming:
        return {}
    ids = list(resuming)
    sql = f"SELECT task_id, attempt, until FROM orbit_wait WHERE task_id IN ({dialect.placeholders(ids)})"
    return {
        task_id: until
        for task_id, attempt, until in tx.rows(sql, ids)
        if until is not None and attempt == resuming[task_id].attempts and until < resuming[task_id].available_at
    }


def _throttled_due_at(tx: Tx, row: TaskRow, due_at: int) -> int:
    """Returns `due_at`, or a later time if the task has restarted too often since its last step or signal."""
    started_at = row.started_at or tx.now_us
    if row.attempts <= IDLE_RESTARTS_FREE or due_at >= started_at + THROTTLE_US_MAX:
        return due_at
    last_progress = tx.row(
        f"SELECT attempt FROM orbit_step{tx.dialect.force_index('step_of_attempt')}"
        f" WHERE task_id = %s AND {tx.dialect.filter_only('state')} IN ('DONE', 'SIGNAL')"
        " ORDER BY attempt DESC LIMIT 1",
        [row.task_id],
    )
    idle_restarts = row.attempts - (0 if last_progress is None else int(last_progress[0]))
    return max(due_at, started_at + throttle_us(idle_restarts - IDLE_RESTARTS_FREE))


def _is_signaled(tx: Tx, row: TaskRow, wait: Wait) -> bool:
    if not wait.signals or row.steps == Steps.NONE:
        return False
    signals = [(row.task_id, SIGNAL_PREFIX + name) for name in wait.signals]
    return bool(tx.rows(*step_records.query_by_name(tx, ["name"], signals)))


def wake(ledger: Ledger, row: TaskRow) -> None:
    ledger.move(row, TaskState.READY, changes={"available_at": ledger.tx.now_us})


def ignore_children(ledger: Ledger, row: TaskRow, until: int) -> None:
    """Makes a locked task that waits for its children resume by `until`, and no longer when they end.

    A cancel's first pass uses this, so that canceling the children does not wake a parent before the second pass.
    """
    wait = current(ledger.tx, row) if row.attempts else None
    if wait is not None and wait.child_id is not None:
        watch_child(ledger, row.task_id, None)
        ledger.note(row, changes={"available_at": min(row.available_at, until)})


def watch_child(ledger: Ledger, parent_id: str, child_id: str | None) -> None:
    ledger.also(Preparable("UPDATE orbit_wait SET child_id = %s WHERE task_id = %s"), [child_id, parent_id])


def current(tx: Tx, row: TaskRow) -> StoredWait | None:
    """Returns a locked task's wait. A retry or a snooze, in the lane BACK_OFF, is not one."""
    if row.state is not TaskState.SCHEDULED or row.lane == Lane.BACK_OFF:
        return None
    sql = Preparable("SELECT until, signals, child_id FROM orbit_wait WHERE task_id = %s AND attempt = %s")
    stored = tx.row(sql, [row.task_id, row.attempts])
    return None if stored is None else StoredWait(*stored)


def last_unfinished_child(tx: Tx, parent_id: str, up_to: str = "~") -> str | None:
    """Returns the newest unfinished child whose ID is at most `up_to`. "~" sorts after every ID.

    Children usually end in submission order, so the parent watches only this one. An ended child stays ended, so the
    next search can start here. The replay of a child has a newer ID, and becomes the watched child.
    """
    join = tx.dialect.ordered_join
    found = tx.row(
        f"SELECT c.child_id FROM orbit_child c {join} orbit_task t ON t.task_id = c.child_id"
        " WHERE c.parent_id = %s AND c.child_id <= %s AND t.finished_at IS NULL ORDER BY c.child_id DESC LIMIT 1",
        [parent_id, up_to],
    )
    return None if found is None else str(found[0])
