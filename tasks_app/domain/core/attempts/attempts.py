"""Starts, renews, finishes and releases attempts on behalf of workers.

Each operation is one transaction, is safe to repeat, and returns one result per item. An item must match the attempt id
and fencing token in the locked row, so a worker that has lost its lease is refused however late its message arrives.
With `wait=False`, an item whose task is locked is answered LOCKED.

A release returns a task to its queue. A claim can start tasks itself: those that are safe to repeat, and others if
`ref.may_be_unsafe`. If the code of such a task never ran (`ref.unsent`), its release undoes the start.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any

from tasks_app.contract.retries import throttle_us
from tasks_app.databases import crash_points
from tasks_app.databases.dialect import Query
from tasks_app.databases.transactions import Tx, run_idempotent_transaction
from tasks_app.domain.core.attempts import finishing, renewing, starting
from tasks_app.domain.core.attempts.starting import StartBatch
from tasks_app.domain.core.ledger.transitions import Ledger
from tasks_app.domain.core.records.rows import LockedTasks, TaskRow
from tasks_app.domain.limits.start_limits import BudgetConflict, KeyLimit
from tasks_app.rules.attempt_items import (
    FREES_SLOT,
    Answer,
    AttemptRef,
    FinishItem,
    Item,
    ReleaseItem,
    RenewItem,
    Result,
    StartItem,
)
from tasks_app.states import EventType, Lane, RetryMode, Steps, TaskState

_RATE_LIMIT_RACES_MAX = 8
_VERBS: dict[type[Item], str] = {FinishItem: "finish", ReleaseItem: "release", StartItem: "start"}

_RELEASES_BEFORE_BACKOFF = 20  # some releases are normal: drains and lowered limits cause them


def move(items: Sequence[Item], *, wait: bool = True) -> list[Result]:
    """Commits any mix of finishes, releases and starts.

    A worker may run a task only after STARTED, which also answers a repeated start. If a finish has freed its slot but
    `Result.next` is None, its successor needs a `StartItem`.
    """
    if not items:
        return []
    results = _move_with_retries(items, wait=wait)
    pass_crash_points(items, "committed")
    return results


def lock(tx: Tx, items: Sequence[Item], *, wait: bool, claim_queries: Sequence[Query] = ()) -> StartBatch:
    starts = [item for item in items if isinstance(item, StartItem)]
    for item in items:
        if isinstance(item, FinishItem) and item.next_start is not None:
            starts.append(item.next_start)
    task_ids = {item.ref.task_id for item in items}
    return starting.lock_and_authorize(tx, starts, wait=wait, also_lock=task_ids, claim_queries=claim_queries)


def move_in(ledger: Ledger, batch: StartBatch, items: Sequence[Item]) -> list[Result]:
    """Like `move`, in the caller's transaction, which ends with `flush_and_spend`.

    Starts come last, so that they can use the freed permits, and so that no task changes its state twice.
    """
    finishes = [item for item in items if isinstance(item, FinishItem)]
    releases = [item for item in items if isinstance(item, ReleaseItem)]
    starts = [item for item in items if isinstance(item, StartItem)]

    finished = finishing.finish_all(ledger, batch.tasks, finishes)
    released = [release_one(ledger, batch.tasks, item.ref) for item in releases]
    # The limits were read before those attempts ended.
    batch.limits.free_finished_slots(ledger.counters, ledger.keys.running_change)
    finished = [_with_successor(ledger, batch, item, result) for item, result in zip(finishes, finished, strict=True)]
    started = starting.start_all(ledger, batch, starts)

    by_kind: dict[type[Item], Iterator[Result]] = {
        FinishItem: iter(finished),
        ReleaseItem: iter(released),
        StartItem: iter(started),
    }
    return [next(by_kind[type(item)]) for item in items]


def _with_successor(ledger: Ledger, batch: StartBatch, item: FinishItem, finished: Result) -> Result:
    if item.next_start is None or finished.answer not in FREES_SLOT:
        return finished
    return replace(finished, next=starting.start_successor(ledger, batch, item.next_start))


def renew(items: Sequence[RenewItem], *, wait: bool = True) -> list[Result]:
    if not items:
        return []

    def run(tx: Tx) -> list[Result]:
        tasks = LockedTasks(tx, {item.ref.task_id for item in items}, wait=wait)
        ledger = Ledger(tx)
        results = renewing.renew_all(ledger, tasks, items)
        ledger.flush()
        crash_points.point("renew.before_commit")
        return results

    return run_idempotent_transaction(run)


def release_in(ledger: Ledger, items: Sequence[AttemptRef], *, wait: bool) -> list[Result]:
    tasks = LockedTasks(ledger.tx, {item.task_id for item in items}, wait=wait)
    return [release_one(ledger, tasks, item) for item in items]


def _move_with_retries(items: Sequence[Item], *, wait: bool) -> list[Result]:
    for _ in range(_RATE_LIMIT_RACES_MAX):
        try:
            return _move_once(items, wait=wait)
        except BudgetConflict, KeyLimit:
            continue
    # Other transactions kept spending the budgets first. Tasks with a rate limit get LIMITED, so that the rest start.
    return _move_once(items, wait=wait, refuse_rate_limited=True)


def _move_once(items: Sequence[Item], *, wait: bool, refuse_rate_limited: bool = False) -> list[Result]:
    def run(tx: Tx) -> list[Result]:
        batch = lock(tx, items, wait=wait)
        if refuse_rate_limited:
            batch.limits.treat_budgets_as_spent()
        ledger = Ledger(tx)
        results = move_in(ledger, batch, items)
        starting.flush_and_spend(ledger, batch)
        pass_crash_points(items, "before_commit")
        return results

    return run_idempotent_transaction(run)


def pass_crash_points(items: Sequence[Item], boundary: str) -> None:
    for kind in set(map(type, items)):
        crash_points.point(f"{_VERBS[kind]}.{boundary}")


def release_one(ledger: Ledger, tasks: LockedTasks, ref: AttemptRef) -> Result:
    row = tasks.rows.get(ref.task_id)
    expected_state = TaskState.RUNNING if ref.unsent else TaskState.RESERVED
    if row is None or not row.is_held_by(ref, expected_state):
        return tasks.refusal(ref)
    if ref.unsent and not _may_have_started_in_claim(row, ref):
        return tasks.refusal(ref)  # The worker has asked for this start, so the task may have run.
    if ref.unsent:
        _undo_start(ledger, row, ref.attempt_id)
    else:
        ledger.move(row, TaskState.READY, changes=_release_backoff(ledger.tx, row))
    return Result(ref.attempt_id, Answer.RELEASED)


def _may_have_started_in_claim(row: TaskRow, ref: AttemptRef) -> bool:
    return row.steps != Steps.OPEN and (row.retry_mode == RetryMode.SAFE or ref.may_be_unsafe)


def _undo_start(ledger: Ledger, row: TaskRow, attempt_id: str) -> None:
    ledger.also("DELETE FROM orbit_attempt WHERE attempt_id = %s", [attempt_id])
    data = {"attempt": row.attempts, "reason": "NOT_DELIVERED"}
    changes = {"attempts": row.attempts - 1}
    if row.cancel_requested_at is not None:
        ledger.move(row, TaskState.CANCELED, event=EventType.CANCELED, data=data, changes=changes)
    else:
        changes |= _release_backoff(ledger.tx, row)
        ledger.move(row, TaskState.READY, event=EventType.RETRY_SCHEDULED, data=data, changes=changes)


def _release_backoff(tx: Tx, row: TaskRow) -> dict[str, Any]:
    """Delays a task that is claimed and released repeatedly."""
    # Every claim raises the fencing token by one, from 0 or from the time of a recovery.
    unstarted_claims = row.fencing_token - (row.restored_at or 0) - row.attempts - row.yields
    delay_us = throttle_us(unstarted_claims - _RELEASES_BEFORE_BACKOFF)
    if not delay_us:
        return {}
    return {"lane": Lane.YIELDED.value, "visible_at": tx.now_us + delay_us}
