"""Maintains the counters and limits of queues and applications: unfinished tasks, running tasks and start rates.

They are columns of the queue and application rows. They are updated just before COMMIT, queues first, which measured
1.7 times the throughput of the reverse order. Each limit is part of the update's WHERE clause, so the row count shows
whether the limit allowed the change.

A decrement is never rejected: a counter that is too low stays at 0, and the task still ends. `observation.py` and
`orbit_check` find wrong counters by comparing them with the tasks.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Self

from tasks_app.databases.dialect import Query
from tasks_app.errors import ApplicationFull, QueueFull


class RunningLimit(Exception):
    """The queue or application has reached `max_running`. This is a normal result of a claim or start, not an error."""


def counter_statements(
    queues: Mapping[str, Sequence[int]], applications: Mapping[str, Sequence[int]], *, checks_limits: bool = True
) -> tuple[list[Query], Callable[[Sequence[int]], None]]:
    """Returns statements that add (unfinished, running) deltas, and a function that checks their row counts.

    Only increments are checked against a limit, so lowering a limit does not affect admitted tasks. The function raises
    QueueFull, ApplicationFull or RunningLimit.
    """
    statements: list[Query] = []
    refusals: list[Exception] = []
    for table, key, rows, full in (
        ("orbit_queue", "queue_id", queues, QueueFull),
        ("orbit_application", "application_id", applications, ApplicationFull),
    ):
        for identity in sorted(rows):
            unfinished, running = rows[identity]
            if not unfinished and not running:
                continue
            changes, guard = [], ""
            params: list[Any] = []
            for column, amount in (("unfinished", unfinished), ("running", running)):
                if amount > 0:
                    changes.append(f"{column} = {column} + %s")
                    params.append(amount)
                    if checks_limits:
                        guard += f" AND (max_{column} IS NULL OR {column} + %s <= max_{column})"
                elif amount < 0:
                    changes.append(f"{column} = CASE WHEN {column} > %s THEN {column} - %s ELSE 0 END")
                    params += [-amount, -amount]
            params += [identity, *(amount for amount in (unfinished, running) if amount > 0 and checks_limits)]
            statements.append((f"UPDATE {table} SET {', '.join(changes)} WHERE {key} = %s{guard}", params))
            # If both counters rise, either limit may have refused. Repeating it without the claim shows which.
            refusals.append(full() if unfinished > 0 and running <= 0 else RunningLimit(table))

    def check(counts: Sequence[int]) -> None:
        for count, refusal in zip(counts, refusals, strict=True):
            if count != 1:
                raise refusal

    return statements, check


@dataclass(frozen=True, slots=True)
class StartBudget:
    """A token bucket of `starts`, refilled evenly over `per_us`. Its level is in start x microsecond, an integer."""

    starts: int
    per_us: int
    level: int
    level_at: int

    @classmethod
    def of(cls, starts: int | None, per_ms: int | None, level: int, level_at: int) -> Self | None:
        """Returns the budget, or None if there is no start rate."""
        return None if starts is None or per_ms is None else cls(starts, per_ms * 1000, level, level_at)

    def level_now(self, now_us: int) -> int:
        # If the clock went backwards (for example after a database failover), the level stays unchanged.
        return min(self.starts * self.per_us, self.level + max(0, now_us - self.level_at) * self.starts)

    def left(self, now_us: int) -> int:
        return self.level_now(now_us) // self.per_us

    def next_at(self, now_us: int, starts: int = 1) -> int:
        """Returns the earliest time at which this many starts are available. The number must not exceed the bucket
        size.
        """
        missing = starts * self.per_us - self.level_now(now_us)
        return now_us if missing <= 0 else now_us + -(-missing // self.starts)


def columns_of(settings: Mapping[str, Any], budget: StartBudget | None, now_us: int) -> dict[str, Any]:
    """Returns the columns for the settings of a queue or an application. `budget` is its current start budget.

    `start_rate` is (starts, per_ms) or None. The first rate begins with a full bucket. A changed rate keeps the
    remaining starts, so that changing it back and forth does not refill the bucket.
    """
    columns = dict(settings)
    if "start_rate" in columns:
        starts, per_ms = columns.pop("start_rate") or (None, None)
        level = 0
        if starts is not None and per_ms is not None:
            level = (starts if budget is None else min(budget.left(now_us), starts)) * per_ms * 1000
        columns.update(start_rate_starts=starts, start_rate_per_ms=per_ms, start_level=level, start_level_at=now_us)
    return columns


def spend_statement(table: str, key: str, identity: str, *, amount: int, now_us: int) -> Query:
    """Spends `amount` starts of a row that has a start rate; matches no row when the budget is too small."""
    now, period = f"{now_us:d}", "start_rate_per_ms * 1000"
    # The bucket is full after one period at most. Capping the elapsed time there keeps every product within 64 bits.
    elapsed = (
        f"(CASE WHEN {now} - start_level_at > {period} THEN {period}"
        f" WHEN {now} > start_level_at THEN {now} - start_level_at ELSE 0 END)"
    )
    size, refilled = f"start_rate_starts * {period}", f"start_level + {elapsed} * start_rate_starts"
    level = f"(CASE WHEN {refilled} > {size} THEN {size} ELSE {refilled} END)"
    cost = f"{amount:d} * {period}"
    # start_level is assigned before start_level_at: MySQL reads columns as already assigned, from left to right.
    sql = (
        f"UPDATE {table} SET start_level = {level} - {cost},"
        f" start_level_at = CASE WHEN {now} > start_level_at THEN {now} ELSE start_level_at END"
        f" WHERE {key} = %s AND start_rate_starts IS NOT NULL AND {level} >= {cost}"
    )
    return sql, [identity]
