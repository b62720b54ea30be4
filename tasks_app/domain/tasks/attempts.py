"""Starts, renews, finishes and releases attempts on behalf of workers.

Each operation takes a batch of items and returns one result per item. It runs one transaction, which locks the tasks,
collects each item's changes in a `Ledger`, and writes them with `flush`. The rules for one item are in
`attempt_start.py`, `attempt_renewal.py`, `attempt_finish.py` and `attempt_release.py`. `rules/endings.py` decides
whether a finished task is retried.

An item must match the attempt id and fencing token in the locked row, so a worker that has lost its lease is refused
however late its message arrives. A refused item never affects the others. With `wait=False`, an item whose task is
locked by another transaction is answered LOCKED, and the caller tries again.
"""

from collections.abc import Sequence
from dataclasses import replace

from tasks_app.databases import crash_points
from tasks_app.databases.transactions import Tx, run_idempotent_transaction
from tasks_app.domain.fairness.backlogs import KeyLimit
from tasks_app.domain.tasks import attempt_finish, attempt_release, attempt_renewal, attempt_start
from tasks_app.domain.tasks.rows import LockedTasks
from tasks_app.domain.tasks.transitions import Ledger
from tasks_app.rules.attempt_items import FREES_SLOT, AttemptRef, FinishItem, RenewItem, Result, StartItem

_BUDGET_RACES_MAX = 8  # how often a start may lose the race for a start budget before it stops competing


def start(items: Sequence[StartItem], *, wait: bool = True) -> list[Result]:
    """Starts attempts. A worker may run a task only after STARTED. A repeated start is answered STARTED again."""
    if not items:
        return []
    results = _start_with_retries(items, wait=wait)
    crash_points.point("start.committed")
    return results


def _start_with_retries(items: Sequence[StartItem], *, wait: bool) -> list[Result]:
    """A rate limit allows a *budget* of starts. This tries again if another transaction has spent it first."""

    def run(tx: Tx, *, refuse_rate_limited: bool = False) -> list[Result]:
        batch = attempt_start.lock_and_authorize(tx, items, wait=wait)
        if refuse_rate_limited:
            batch.treat_budgets_as_spent()  # Tasks with a rate limit are answered LIMITED, the others start.
        ledger = Ledger(tx)
        results = attempt_start.start_all(ledger, batch, items)
        ledger.flush()
        attempt_start.spend_budgets(tx, batch)
        crash_points.point("start.before_commit")
        return results

    for _ in range(_BUDGET_RACES_MAX):
        try:
            return run_idempotent_transaction(run)
        except (attempt_start.BudgetConflict, KeyLimit):
            continue  # Since our read, another transaction has spent one of the budgets.
    return run_idempotent_transaction(lambda tx: run(tx, refuse_rate_limited=True))


def renew(items: Sequence[RenewItem], *, wait: bool = True) -> list[Result]:
    """Extends leases and stores the latest progress. An attempt that is no longer running is answered LOST."""
    if not items:
        return []

    def run(tx: Tx) -> list[Result]:
        tasks = LockedTasks(tx, {item.held.task_id for item in items}, wait=wait)
        ledger = Ledger(tx)
        results = attempt_renewal.renew_all(ledger, tasks, items)
        ledger.flush()
        crash_points.point("renew.before_commit")
        return results

    return run_idempotent_transaction(run)


def finish(items: Sequence[FinishItem], *, wait: bool = True) -> list[Result]:
    """Records the outcomes of attempts. Answers COMMITTED, ALREADY for a repeated report, or LOST for a late one.

    An item's `next_start` names a *successor*: a reserved task that takes over the worker's slot. If the attempt has
    ended, the successor starts in the same transaction, and `Result.next` answers that start. If `next` is then None,
    the caller must `start` the successor separately.
    """
    if not items:
        return []

    def run(tx: Tx) -> list[Result]:
        ledger = Ledger(tx)
        results = finish_in(ledger, items, wait=wait)
        ledger.flush()
        crash_points.point("finish.before_commit")
        return results

    results = run_idempotent_transaction(run)
    crash_points.point("finish.committed")
    return results


def finish_in(ledger: Ledger, items: Sequence[FinishItem], *, wait: bool) -> list[Result]:
    """Like `finish`, in the caller's transaction. The caller flushes the ledger."""
    if any(item.next_start is not None for item in items):
        return _finish_and_start_successors(ledger, items, wait=wait)
    tasks = LockedTasks(ledger.tx, {item.held.task_id for item in items}, wait=wait)
    return attempt_finish.finish_all(ledger, tasks, items)


def _finish_and_start_successors(ledger: Ledger, items: Sequence[FinishItem], *, wait: bool) -> list[Result]:
    # One statement locks the finishing tasks and their successors.
    finishing_ids = {item.held.task_id for item in items}
    successors = [item.next_start for item in items if item.next_start is not None]
    locked = attempt_start.lock_and_authorize(ledger.tx, successors, wait=wait, also_lock=finishing_ids)

    finishes = attempt_finish.finish_all(ledger, locked.tasks, items)
    locked.free_finished_slots(ledger)  # The ended attempts no longer count towards the concurrency limits.

    results = []
    for item, finished in zip(items, finishes, strict=True):
        if item.next_start is not None and finished.answer in FREES_SLOT:
            started = attempt_start.start_successor(ledger, locked, item.next_start)
            results.append(replace(finished, next=started))
        else:
            results.append(finished)
    return results


def release(items: Sequence[AttemptRef], *, wait: bool = True) -> list[Result]:
    """Requeues tasks that a worker holds but has not run. They keep their position, and no attempt is counted."""
    if not items:
        return []
    return run_idempotent_transaction(lambda tx: release_and_flush(tx, items, wait=wait))


def release_and_flush(tx: Tx, items: Sequence[AttemptRef], *, wait: bool = True) -> list[Result]:
    """Like `release`, in the caller's transaction."""
    tasks = LockedTasks(tx, {item.task_id for item in items}, wait=wait)
    ledger = Ledger(tx)
    results = [attempt_release.release_one(ledger, tasks, item) for item in items]
    ledger.flush()
    crash_points.point("release.before_commit")
    return results
