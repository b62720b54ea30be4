"""Extends the leases of running attempts and records their progress.

A task that `keeps_place` must stay RUNNING past its time limit while its code still runs, for example because others
wait for its key. Its renewal is refused, so that the worker stops it, but still extends its lease.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace

from django.conf import settings

from tasks_app import ids
from tasks_app.databases import dialect
from tasks_app.databases.transactions import Tx
from tasks_app.domain.core.ledger.transitions import Ledger
from tasks_app.domain.core.records import inquiry_rows, late_attempts
from tasks_app.domain.core.records.rows import LockedTasks, TaskRow
from tasks_app.instants import US_PER_MS
from tasks_app.limits import PROGRESS_EVENTS_PER_LEASE
from tasks_app.rules.attempt_items import Answer, AttemptRef, RenewItem, Result
from tasks_app.states import EventType, TaskState


def renew_all(ledger: Ledger, tasks: LockedTasks, items: Sequence[RenewItem]) -> list[Result]:
    tx = ledger.tx
    results: list[Result] = []
    renewed: set[str] = set()
    ids_with_progress_event = {item.ref.task_id for item in items if item.percent is not None and item.with_event}
    may_emit_progress = _below_progress_limit(tx, tasks.rows, ids_with_progress_event & tasks.rows.keys())
    refused = [item.ref for item in items if _renewable(tx, tasks, item.ref) is None]
    may_continue = late_attempts.note_renewals(tx, tasks.rows, refused)
    for item in items:
        row, attempt_id = _renewable(tx, tasks, item.ref), item.ref.attempt_id
        if row is None:
            refused_row = tasks.rows.get(item.ref.task_id)
            _keep_place(ledger, refused_row, item.ref)
            # The attempt's code still runs, so an inquiry must not yet conclude that it had no effect.
            inquiry_rows.restart_wait(tx, refused_row, item.ref, is_running=True)
            results.append(replace(tasks.refusal(item.ref), may_continue=attempt_id in may_continue))
            continue
        lease_until = max(lease_end(row, tx.now_us), row.lease_until or 0)
        if attempt_id not in renewed:  # two connections may renew one attempt at the same moment
            renewed.add(attempt_id)
            ledger.note(row, changes={"lease_until": lease_until})
        if item.percent is not None:
            ledger.note_attempt(attempt_id, progress_percent=item.percent, progress_message=item.message)
            if row.task_id in may_emit_progress:
                may_emit_progress.remove(row.task_id)
                ledger.note(row, event=EventType.PROGRESS, data={"percent": item.percent, "message": item.message})
        canceled = row.cancel_requested_at is not None
        results.append(Result(attempt_id, Answer.RENEWED, lease_until=row.granted_until, cancel_requested=canceled))
    return results


def _renewable(tx: Tx, tasks: LockedTasks, ref: AttemptRef) -> TaskRow | None:
    row = tasks.running(ref)
    return row if row is not None and row.granted_until > tx.now_us else None


def _keep_place(ledger: Ledger, row: TaskRow | None, ref: AttemptRef) -> None:
    if row is not None and row.keeps_place and row.is_held_by(ref, TaskState.RUNNING):
        ledger.note(row, changes={"lease_until": lease_end(row, ledger.tx.now_us)})


def lease_end(row: TaskRow, now_us: int) -> int:
    """Returns the end of a lease that is granted now. `stop_by` is the task's time limit plus a grace period."""
    end = now_us + settings.ORBIT.lease_ms * US_PER_MS
    return end if row.keeps_place else min(end, row.stop_by)


def _below_progress_limit(tx: Tx, rows: Mapping[str, TaskRow], task_ids: set[str]) -> set[str]:
    """Returns the tasks whose attempt may write another PROGRESS event, given those of the last lease period."""
    if not task_ids:
        return set()
    index = tx.dialect.force_index("event_of_task")
    recent_events = tx.rows(
        f"SELECT task_id, event_id FROM orbit_event{index} WHERE task_id IN ({dialect.placeholders(task_ids)})"
        " AND event_id > %s AND type = %s",
        [*sorted(task_ids), ids.id_floor(tx.now_us - settings.ORBIT.lease_ms * US_PER_MS), EventType.PROGRESS.value],
    )
    events: Counter[str] = Counter()
    for task_id, event_id in recent_events:
        is_of_this_attempt = event_id > ids.id_floor(rows[task_id].started_at or 0)
        if is_of_this_attempt:
            events[task_id] += 1
    return {task_id for task_id in task_ids if events[task_id] < PROGRESS_EVENTS_PER_LEASE}
