"""Starts, renews, finishes and releases attempts on behalf of workers.

Each operation takes a batch of items and returns one result per item. It runs one transaction, which locks the tasks,
applies each item and writes the changes. The rules for one item are in `attempt_start.py`, `attempt_renewal.py`,
`attempt_finish.py` and `attempt_release.py`. `rules/endings.py` decides whether a finished task is retried.

An item must match the attempt id and fencing token in the locked row, so a worker that has lost its lease is refused
however late its message arrives. A refused item never affects the others. With `wait=False`, an item whose task is
locked by another transaction is answered LOCKED, and the caller tries again.
"""

from collections.abc import Sequence
from dataclasses import replace

from tasks_app.databases import crash_points
from tasks_app.databases.index_hints import with_ids
from tasks_app.databases.transactions import Tx, run_idempotent_transaction
from tasks_app.domain.fairness.backlogs import KeyLimit
from tasks_app.domain.tasks import attempt_finish, attempt_release, attempt_renewal, attempt_start
from tasks_app.domain.tasks.rows import LockedTasks
from tasks_app.domain.tasks.transitions import Ledger
from tasks_app.models import Attempt
from tasks_app.rules.attempt_items import FREES_SLOT, FinishItem, Held, RenewItem, Result, StartItem

_START_TRIES_MAX = 8  # transactions per start, if it keeps losing the race for a start budget


def start(items: Sequence[StartItem], *, wait: bool = True) -> list[Result]:
    """Starts attempts. A worker may run a task only after STARTED. A repeated start is answered STARTED again."""
    if not items:
        return []
    results = _start_with_retries(items, wait=wait)
    crash_points.point("start.committed")
    return results


def _start_with_retries(items: Sequence[StartItem], *, wait: bool) -> list[Result]:
    """A rate limit allows a *budget* of starts. This tries again if another transaction has spent it first."""
    for _ in range(_START_TRIES_MAX):
        try:
            return run_idempotent_transaction(lambda tx: _start_in(tx, items, wait=wait, may_spend_budgets=True))
        except (attempt_start.BudgetConflict, KeyLimit):
            continue  # Since our read, another transaction has spent a budget, or paused or filled a fairness key.
    # Stop competing for the budgets: tasks with a start rate are answered LIMITED, and the others start.
    return run_idempotent_transaction(lambda tx: _start_in(tx, items, wait=wait, may_spend_budgets=False))


def _start_in(tx: Tx, items: Sequence[StartItem], *, wait: bool, may_spend_budgets: bool) -> list[Result]:
    """Without `may_spend_budgets`, every budget counts as used up."""
    batch = attempt_start.lock_and_authorize(tx, items, wait=wait, may_spend_budgets=may_spend_budgets)
    ledger = Ledger(tx)
    results = attempt_start.start_all(ledger, batch, items)
    ledger.flush()
    attempt_start.spend_budgets(tx, batch)
    crash_points.point("start.before_commit")
    return results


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

    An item can name a *successor*: a reserved task that takes over the worker's slot. It starts in the same transaction
    if the attempt has ended. If the result then has no `next`, the caller must `start` the successor separately.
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
    finishing_ids = {item.held.task_id for item in items}
    successors = [item.next_start for item in items if item.next_start is not None]
    if not successors:
        return attempt_finish.finish_all(ledger, LockedTasks(ledger.tx, finishing_ids, wait=wait), items)

    # One statement locks the successors and the finishing tasks. A successor with a rate limit needs its own `start`.
    batch = attempt_start.lock_and_authorize(
        ledger.tx, successors, wait=wait, may_spend_budgets=False, also_lock=finishing_ids
    )
    results = attempt_finish.finish_all(ledger, batch.tasks, items)
    return _start_successors(ledger, batch, items, results)


def _start_successors(
    ledger: Ledger, batch: attempt_start.StartBatch, items: Sequence[FinishItem], results: Sequence[Result]
) -> list[Result]:
    """Starts the successor of each attempt that has ended. Returns `results`, with that start's result as `next`."""
    successor_by_index = {
        index: item.next_start
        for index, item in enumerate(items)
        if item.next_start is not None and results[index].answer in FREES_SLOT
    }
    starts = attempt_start.start_after_finishes(ledger, batch, list(successor_by_index.values()))
    with_starts = list(results)
    for index, start_result in zip(successor_by_index, starts, strict=True):
        with_starts[index] = replace(results[index], next=start_result)
    return with_starts


def release(items: Sequence[Held], *, wait: bool = True) -> list[Result]:
    """Requeues tasks that a worker holds but has not run. They keep their position, and no attempt is counted."""
    if not items:
        return []
    return run_idempotent_transaction(lambda tx: release_and_flush(tx, items, wait=wait))


def release_and_flush(tx: Tx, items: Sequence[Held], *, wait: bool = True) -> list[Result]:
    """Like `release`, in the caller's transaction."""
    tasks = LockedTasks(tx, {item.task_id for item in items}, wait=wait)
    ledger = Ledger(tx)
    results = [attempt_release.release_one(ledger, tasks, item) for item in items]
    ledger.flush()
    crash_points.point("release.before_commit")
    return results


def locate(namespace_id: str, attempt_ids: Sequence[str], queue_scope: frozenset[str] | None = None) -> dict[str, str]:
    """Maps the ids of started attempts within the scope to task ids, for a worker that has opened a new session."""
    started = with_ids(Attempt, attempt_ids)
    rows = started.values_list("attempt_id", "task_id", "task__namespace_id", "task__queue_id")
    return {
        attempt_id: task_id
        for attempt_id, task_id, task_namespace_id, queue_id in rows
        if task_namespace_id == namespace_id and (queue_scope is None or queue_id in queue_scope)
    }
