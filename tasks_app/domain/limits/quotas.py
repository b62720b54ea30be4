"""Maintains the counters and limits of queues and applications: unfinished tasks, running tasks and start rates.

The counters are columns of the queue and application rows, and are updated just before COMMIT. Queues come first,
because that order gave 1.7 times the throughput of the reverse. Each limit is part of the update's WHERE clause, so the
row count shows whether the limit allowed the change.

If neither a queue nor its application has a limit, each server may count in its own *part* instead, so that servers do
not compete for those rows. A part needs no check, because setting a limit closes the parts (see `count_parts.py`).

A decrement is never rejected: a counter that is too low stays at 0, and the task still ends.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from types import MappingProxyType
from typing import Any, NamedTuple

from tasks_app.contract.start_budgets import StartBudget
from tasks_app.databases.dialect import Preparable, Query, placeholders
from tasks_app.databases.transactions import Restart, Tx
from tasks_app.domain.limits import count_parts
from tasks_app.domain.limits.count_parts import Counts, Part
from tasks_app.errors import ApplicationFull, QueueFull
from tasks_app.models import Queue


class RunningLimit(Exception):
    """The queue or application has reached `max_running`. This is a normal result of a claim or start."""


class CounterWrites(NamedTuple):
    statements: list[Query]
    check: Callable[[Sequence[int]], None]  # takes the statements' row counts
    queues: Mapping[str, tuple[int, int]]  # the changes of (unfinished, running), by queue
    parts: Collection[str]  # the queues in which a count part is written instead of the queue's row

    def locks_queue_for_running_tasks(self, queue_id: str) -> bool:
        """Whether the statements change `running` in the queue's own row, and write no count parts.

        They then take the lock that a change to the queue's fairness keys needs, so the caller need not take it first.
        """
        _unfinished, running = self.queues.get(queue_id, (0, 0))
        return running != 0 and not self.parts


class Counters:
    """One transaction's changes to the counts (unfinished, running), by the ID of a queue or application."""

    def __init__(self) -> None:
        self.queues: dict[str, tuple[int, int]] = {}
        self._applications: dict[str, tuple[int, int]] = {}

    def add(self, queue_id: str, application_id: str, *, unfinished: int, running: int) -> None:
        for counts, owner_id in ((self.queues, queue_id), (self._applications, application_id)):
            unfinished_so_far, running_so_far = counts.get(owner_id, (0, 0))
            counts[owner_id] = unfinished_so_far + unfinished, running_so_far + running

    def running_change(self, queue_or_application_id: str) -> int:
        counts = self.queues if queue_or_application_id in self.queues else self._applications
        _unfinished, running = counts.get(queue_or_application_id, (0, 0))
        return running

    def take_writes(self, *, checks_limits: bool) -> CounterWrites:
        """Returns the writes for the changes so far, and forgets those changes.

        `checks_limits` is False for submissions that may exceed the quotas, such as tasks that a recovery restores.
        """
        queues, applications = self.queues, self._applications
        self.queues, self._applications = {}, {}
        parts = count_parts.this_process.parts_in(queues)
        statements, check = counter_statements(queues, applications, parts, checks_limits=checks_limits)
        return CounterWrites(statements, check, queues, parts)


def counter_statements(
    queues: Mapping[str, Sequence[int]],
    applications: Mapping[str, Sequence[int]],
    parts: Mapping[str, Part] = MappingProxyType({}),
    *,
    checks_limits: bool = True,
) -> tuple[list[Query], Callable[[Sequence[int]], None]]:
    """Returns statements that add (unfinished, running) deltas, and a function that checks their row counts.

    The function raises QueueFull, ApplicationFull, RunningLimit or Restart, which reruns the transaction.

    `parts` are this process's parts in ID order, which take the deltas instead of the queues' rows. A part is written
    even if its delta is zero, because its lock keeps a fairness key from getting a limit (`fairness/deferred.py`).
    """
    queue_changes = {
        queue_id: Counts(*queues[queue_id]) for queue_id in sorted(queues) if any(queues[queue_id]) or queue_id in parts
    }
    count_parts.this_process.note_written(queue_changes)  # A periodic job opens parts in these queues.
    queue_rows = {queue_id: change for queue_id, change in queue_changes.items() if queue_id not in parts}
    application_rows = _application_row_changes(applications, queue_changes, parts)

    statements = []
    for queue_id, change in queue_rows.items():
        statements.append(_row_statement("queue", queue_id, change, checks_limits=checks_limits))
    for queue_id, part in parts.items():
        statements.append(count_parts.add_statement(part, *queue_changes[queue_id]))
    for application_id, change in application_rows.items():
        statements.append(_row_statement("application", application_id, change, checks_limits=checks_limits))

    def check(row_counts: Sequence[int]) -> None:
        row_ids = [*queue_rows, *parts, *application_rows]
        unmatched = [row_id for row_id, count in zip(row_ids, row_counts, strict=True) if count != 1]
        queue_ids = [row_id for row_id in unmatched if row_id in queue_changes]
        for queue_id in queue_ids:
            if checks_limits and queue_id in queue_rows and _is_refused_by_limit(queue_id, queue_rows[queue_id]):
                raise _refusal(queue_rows[queue_id], QueueFull)
        if queue_ids:
            # No limit explains the miss, so this process was wrong about the queue's parts.
            refresh = partial(count_parts.refresh_own_parts, queue_ids)
            raise Restart("the parts of a queue's counts were opened or closed", refresh)
        if unmatched:
            raise _refusal(application_rows[unmatched[0]], ApplicationFull)

    return statements, check


def _application_row_changes(
    applications: Mapping[str, Sequence[int]], queue_changes: Mapping[str, Counts], parts: Mapping[str, Part]
) -> dict[str, Counts]:
    """Leaves out what goes to a part, because an application's true count is its row plus its queues' parts."""
    changes = {application_id: Counts(*applications[application_id]) for application_id in sorted(applications)}
    for queue_id, part in parts.items():
        in_part = queue_changes[queue_id]
        changes[part.application_id] = changes[part.application_id].plus(-in_part.unfinished, -in_part.running)
    return {application_id: change for application_id, change in changes.items() if any(change)}


def _row_statement(kind: str, identity: str, change: Counts, *, checks_limits: bool) -> Query:
    changes = []
    # `parts_folded_at` is set exactly while the queue has parts. Its row then refuses changes.
    guard = " AND parts_folded_at IS NULL" if kind == "queue" else ""
    params: list[Any] = []
    for column, amount in change._asdict().items():
        if amount > 0:
            changes.append(f"{column} = {column} + %s")
            params.append(amount)
            if checks_limits:
                guard += f" AND (max_{column} IS NULL OR {column} + %s <= max_{column})"
        elif amount < 0:
            changes.append(f"{column} = CASE WHEN {column} > %s THEN {column} - %s ELSE 0 END")
            params += [-amount, -amount]
    params.append(identity)
    if checks_limits:
        params += [amount for amount in change if amount > 0]
    return Preparable(f"UPDATE orbit_{kind} SET {', '.join(changes)} WHERE {kind}_id = %s{guard}"), params


def _is_refused_by_limit(queue_id: str, change: Counts) -> bool:
    """Whether a limit explains why the update of a queue's row matched nothing. The other cause is count parts."""
    queue = Queue.objects.only("parts_folded_at", "unfinished", *count_parts.LIMITS).get(pk=queue_id)
    if queue.parts_folded_at is not None:
        return False
    if change.running > 0 and queue.max_running is not None:
        return True  # If the limit was not the cause, the only harm is that the claim is repeated.
    limit = queue.max_unfinished
    return change.unfinished > 0 and limit is not None and queue.unfinished + change.unfinished > limit


def _refusal(change: Counts, full: Callable[[], Exception]) -> Exception:
    """Returns `full()` only if the refusal must come from `max_unfinished`.

    Both counters rise if a transaction accepts a task and claims it at once, so either limit may have refused.
    RunningLimit makes the caller repeat the transaction without the claim, which shows whether the task fits.
    """
    only_unfinished_rises = change.unfinished > 0 and change.running <= 0
    return full() if only_unfinished_rises else RunningLimit()


def lock_queue_rows(tx: Tx, queue_ids: Collection[str]) -> None:
    """Locks them in ID order, to avoid deadlocks."""
    queues = f"orbit_queue{tx.dialect.force_primary_key()} WHERE queue_id IN ({placeholders(queue_ids)})"
    tx.rows(f"SELECT 1 FROM {queues} ORDER BY queue_id{tx.dialect.for_update()}", sorted(queue_ids))


def columns_of(settings: Mapping[str, Any], budget: StartBudget | None, now_us: int) -> dict[str, Any]:
    """Returns a queue's or application's `settings` as columns. `start_rate` becomes a bucket that replaces `budget`.

    The first rate begins with a full bucket. A changed rate keeps the remaining starts, so that changing it back and
    forth does not refill the bucket.
    """
    columns = dict(settings)
    if "start_rate" in columns:
        starts, per_ms = columns.pop("start_rate") or (None, None)
        level = 0
        if starts is not None and per_ms is not None:
            starts_left = starts if budget is None else min(budget.left(now_us), starts)
            level = starts_left * per_ms * 1000
        columns.update(start_rate_starts=starts, start_rate_per_ms=per_ms, start_level=level, start_level_at=now_us)
    return columns


def spend_statement(table: str, key: str, identity: str, *, amount: int, now_us: int) -> Query:
    """Returns an UPDATE that spends `amount` starts, or matches no row.

    It computes `StartBudget.level_now` in SQL, so that concurrent transactions cannot spend the same starts.
    """
    now, period = f"{now_us:d}", "start_rate_per_ms * 1000"
    # The bucket is full after one period at most. Capping the elapsed time there keeps every product within 64 bits.
    elapsed = (
        f"(CASE WHEN {now} - start_level_at > {period} THEN {period}"
        f" WHEN {now} > start_level_at THEN {now} - start_level_at ELSE 0 END)"
    )
    size = f"start_rate_starts * {period}"
    refilled = f"start_level + {elapsed} * start_rate_starts"
    level = f"(CASE WHEN {refilled} > {size} THEN {size} ELSE {refilled} END)"
    cost = f"{amount:d} * {period}"
    # start_level is assigned before start_level_at: MySQL reads columns as already assigned, from left to right.
    sql = (
        f"UPDATE {table} SET start_level = {level} - {cost},"
        f" start_level_at = CASE WHEN {now} > start_level_at THEN {now} ELSE start_level_at END"
        f" WHERE {key} = %s AND start_rate_starts IS NOT NULL AND {level} >= {cost}"
    )
    return sql, [identity]
