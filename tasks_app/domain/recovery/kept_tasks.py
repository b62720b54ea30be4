"""Recovers the tasks that are in the backup, and that may have run or been replayed after it."""

from collections import Counter
from collections.abc import Mapping
from functools import partial
from itertools import islice
from typing import Final

from tasks_app.databases import crash_points
from tasks_app.databases.transactions import Tx, run_idempotent_transaction
from tasks_app.domain.core.attempts.finishing import expire_lease
from tasks_app.domain.core.ledger.restored import make_unknown, restore_error
from tasks_app.domain.core.ledger.transitions import Ledger
from tasks_app.domain.core.records.rows import TaskRow, lock
from tasks_app.domain.recovery.period import Fate, LostPeriod, fate_if_due
from tasks_app.domain.sequences.sequences import IS_BEHIND_SQL, is_behind
from tasks_app.domain.upkeep.checks import walk
from tasks_app.domain.workflows.steps import open_step_as_details
from tasks_app.models import Step
from tasks_app.rules.restores import RESTORED
from tasks_app.states import FINAL_STATES, AttemptState, EventType, Steps, StepState, TaskState

BATCH_TASKS: Final = 100
# Selects the tasks in a range of IDs that lack the recovery's token, and have neither succeeded nor been replayed. A
# SCHEDULED task may have started only if it became due, or waited for a signal, a child or the tasks of its sequence.
_AFFECTED: Final = (
    "SELECT t.task_id, t.state, t.retry_mode, t.steps FROM orbit_task t"
    " LEFT JOIN orbit_wait w ON w.task_id = t.task_id AND w.attempt = t.attempts"
    " LEFT JOIN orbit_sequence_place p ON p.task_id = t.task_id"
    " WHERE t.task_id > %s AND t.task_id <= %s AND t.fencing_token < %s"
    " AND t.state <> 'SUCCEEDED' AND t.replayed_as IS NULL"
    " AND (t.state <> 'SCHEDULED' OR t.available_at <= %s OR w.signals <> '[]' OR w.child_id IS NOT NULL"
    f" OR ({IS_BEHIND_SQL} AND COALESCE(p.due_at, 0) <= %s))"
)


def recover(period: LostPeriod, *, dry_run: bool) -> Counter[Fate]:
    counts: Counter[Fate] = Counter()
    # `walk` runs the query for one range of IDs after another, and fills in its first two parameters.
    rows = walk(_AFFECTED, period.token, period.ended_at, period.ended_at)
    while fates := {task_id: _fate(*columns) for task_id, *columns in islice(rows, BATCH_TASKS)}:
        counts.update(fates.values())
        if not dry_run:
            run_idempotent_transaction(partial(_recover_in, fates=fates, token=period.token))
            crash_points.point("recovery.committed")
    return counts


def _fate(state: str, retry_mode: str, steps: int) -> Fate:
    if state in FINAL_STATES:
        return Fate.ENDED
    if state == TaskState.UNKNOWN or steps == Steps.OPEN:
        return Fate.UNKNOWN
    return fate_if_due(retry_mode)


def _recover_in(tx: Tx, *, fates: Mapping[str, Fate], token: int) -> None:
    rows = [row for row in lock(tx, fates).values() if row.fencing_token < token]
    ledger = Ledger(tx)
    for row in rows:
        ledger.note(row, changes={"fencing_token": token, "restored_at": token})
    ledger.flush(is_last=False)
    # A step that was UNDONE, which means without effect, may have run again in the lost period. A marked task becomes
    # UNKNOWN when it begins a step without `begun_at` (`may_repeat_lost_step`), so that column is cleared.
    Step.objects.filter(task_id__in=[row.task_id for row in rows], state=StepState.UNDONE).update(begun_at=None)
    for row in rows:
        if is_behind(row):
            continue  # It waits in a sequence. Once it is the head, a sweep sees its mark and decides its fate.
        if fates[row.task_id] is Fate.UNKNOWN:
            details = open_step_as_details(row.task_id) if row.steps == Steps.OPEN else None
            make_unknown(ledger, row, step_details=details)
        elif row.state is TaskState.RUNNING:
            _restart(ledger, row)
        elif row.state is TaskState.RESERVED:
            ledger.move(row, TaskState.READY)
    ledger.flush()


def _restart(ledger: Ledger, row: TaskRow) -> None:
    """The restore is not the task's failure, so it does not use up an attempt."""
    if row.cancel_requested_at is not None:
        expire_lease(ledger, row)
        return
    assert row.attempt_id is not None
    ledger.end_attempt(row.attempt_id, AttemptState.LOST, error=restore_error())
    data = {"attempt": row.attempts, "error_code": RESTORED}
    changes = {"max_attempts": row.max_attempts + 1}
    ledger.move(row, TaskState.READY, event=EventType.RETRY_SCHEDULED, data=data, changes=changes)
