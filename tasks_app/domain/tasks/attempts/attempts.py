"""Starts, renews, finishes and releases attempts on behalf of workers.

Each operation takes a batch of items and returns one result per item. It runs one transaction, which locks the tasks,
collects each item's changes in a `Ledger`, and writes them with `flush`. The rules for one item are in
`starting.py`, `renewing.py`, `finishing.py` and `releasing.py`. `rules/endings.py` decides
whether a finished task is retried.

An item must match the attempt id and fencing token in the locked row, so a worker that has lost its lease is refused
however late its message arrives. A refused item never affects the others. With `wait=False`, an item whose task is
locked by another transaction is answered LOCKED, and the caller tries again.

Every operation is safe to repeat, so `run_idempotent_transaction` simply runs it again if a COMMIT gets no reply.
"""

from collections.abc import Sequence

from tasks_app.databases import crash_points
from tasks_app.databases.transactions import Tx, run_idempotent_transaction
from tasks_app.domain.fairness.backlogs import KeyLimit
from tasks_app.domain.tasks.attempts import finishing, releasing, renewing, starting, successors
from tasks_app.domain.tasks.rows import LockedTasks
from tasks_app.domain.tasks.transitions import Ledger
from tasks_app.rules.attempt_items import AttemptRef, FinishItem, RenewItem, Result, StartItem

_RATE_LIMIT_RACES_MAX = 8  # how often a start is repeated because another transaction used up a rate limit first


def start(items: Sequence[StartItem], *, wait: bool = True) -> list[Result]:
    """Starts attempts. A worker may run a task only after STARTED. A repeated start is answered STARTED again."""
    if not items:
        return []
    results = _start_with_retries(items, wait=wait)
    crash_points.point("start.committed")
    return results


def renew(items: Sequence[RenewItem], *, wait: bool = True) -> list[Result]:
    """Extends leases and stores the latest progress. An attempt that is no longer running is answered LOST."""
    if not items:
        return []

    def run(tx: Tx) -> list[Result]:
        tasks = LockedTasks(tx, {item.held.task_id for item in items}, wait=wait)
        ledger = Ledger(tx)
        results = renewing.renew_all(ledger, tasks, items)
        ledger.flush()
        crash_points.point("renew.before_commit")
        return results

    return run_idempotent_transaction(run)


def finish(items: Sequence[FinishItem], *, wait: bool = True) -> list[Result]:
    """Records the outcomes of attempts. Answers COMMITTED, ALREADY for a repeated report, or LOST for a late one.

    An item's `next_start` can name a reserved task to start in the slot that becomes free. `Result.next` answers that
    start. If the finish freed the slot but `Result.next` is None, call `start` for that task.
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
        return successors.finish_and_start(ledger, items, wait=wait)
    tasks = LockedTasks(ledger.tx, {item.held.task_id for item in items}, wait=wait)
    return finishing.finish_all(ledger, tasks, items)


def release(items: Sequence[AttemptRef], *, wait: bool = True) -> list[Result]:
    """Requeues tasks that a worker holds but has not run. They keep their position, and no attempt is counted."""
    if not items:
        return []

    def run(tx: Tx) -> list[Result]:
        ledger = Ledger(tx)
        results = release_in(ledger, items, wait=wait)
        ledger.flush()
        crash_points.point("release.before_commit")
        return results

    return run_idempotent_transaction(run)


def release_in(ledger: Ledger, items: Sequence[AttemptRef], *, wait: bool) -> list[Result]:
    """Like `release`, in the caller's transaction. The caller flushes the ledger."""
    tasks = LockedTasks(ledger.tx, {item.task_id for item in items}, wait=wait)
    return [releasing.release_one(ledger, tasks, item) for item in items]


def _start_with_retries(items: Sequence[StartItem], *, wait: bool) -> list[Result]:
    """A rate limit allows a *budget* of starts. If another transaction spends it first, ours rolls back."""
    for _ in range(_RATE_LIMIT_RACES_MAX):
        try:
            return _start_once(items, wait=wait)
        except (starting.BudgetConflict, KeyLimit):
            continue
    # Every race was lost. Tasks with a rate limit are answered LIMITED, so that the others can start.
    return _start_once(items, wait=wait, refuse_rate_limited=True)


def _start_once(items: Sequence[StartItem], *, wait: bool, refuse_rate_limited: bool = False) -> list[Result]:
    def run(tx: Tx) -> list[Result]:
        batch = starting.lock_and_authorize(tx, items, wait=wait)
        if refuse_rate_limited:
            batch.treat_budgets_as_spent()
        ledger = Ledger(tx)
        results = starting.start_all(ledger, batch, items)
        ledger.flush()  # Also counts the starts against the rate limits of fairness keys, or raises KeyLimit.
        starting.spend_budgets(tx, batch)  # Does so for queues and applications, or raises BudgetConflict.
        crash_points.point("start.before_commit")
        return results

    return run_idempotent_transaction(run)
