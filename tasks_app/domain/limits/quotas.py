"""Maintains the counters and limits of queues and applications: unfinished tasks, running tasks and start rates.

They are columns of the queue and application rows. They are updated just before COMMIT, queues first, which measured
1.7 times the throughput of the reverse order. Each limit is part of the update's WHERE clause, so the row count shows
whether the limit allowed the change. Without a limit, several nodes write to parts instead (`count_parts.py`).

A decrement is never rejected: a counter that is too low stays at 0, and the task still ends. `observation.py` and
`orbit_check` find wrong counters by comparing them with the tasks.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from types import MappingProxyType
from typing import Any, Self

from tasks_app.databases.dialect import Query
from tasks_app.databases.transactions import Restart
from tasks_app.domain.limits import count_parts
from tasks_app.domain.limits.count_parts import Counts, Part
from tasks_app.errors import ApplicationFull, QueueFull
from tasks_app.models import Queue


class RunningLimit(Exception):
    """The queue or application has reached `max_running`. This is a normal result of a claim or start, not an error."""


def counter_statements(
    queues: Mapping[str, Sequence[int]],
    applications: Mapping[str, Sequence[int]],
    parts: Mapping[str, Part] = MappingProxyType({}),
    *,
    checks_limits: bool = True,
) -> tuple[list[Query], Callable[[Sequence[int]], None]]:
    """Returns statements that add (unfinished, running) deltas, and a function that checks their row counts.

    Only increments are checked against a limit, so lowering a limit does not affect admitted tasks. The function raises
    QueueFull, ApplicationFull, RunningLimit or Restart.

    `parts` has this process's parts in the queues, in id order. They are locked even if their deltas are zero.
    """
    changed = {one: Counts(*queues[one]) for one in sorted(queues) if any(queues[one]) or one in parts}
    count_parts.writer.note_written(changed)
    in_rows = {queue_id: change for queue_id, change in changed.items() if queue_id not in parts}
    owners = {identity: Counts(*applications[identity]) for identity in sorted(applications)}
    for queue_id, part in parts.items():  # A part counts for the application too.
        owners[part.application_id] = owners[part.application_id].plus(*(-amount for amount in changed[queue_id]))
    owners = {identity: change for identity, change in owners.items() if any(change)}
    statements = [
        *(_row_statement("queue", *pair, checks_limits=checks_limits) for pair in in_rows.items()),
        *(count_parts.add_statement(part, *changed[queue_id]) for queue_id, part in parts.items()),
        *(_row_statement("application", *pair, checks_limits=checks_limits) for pair in owners.items()),
    ]

    def check(counts: Sequence[int]) -> None:
        unmatched = [one for one, count in zip([*in_rows, *parts, *owners], counts, strict=True) if count != 1]
        queue_ids = [identity for identity in unmatched if identity in changed]
        for queue_id in queue_ids:
            if checks_limits and queue_id in in_rows and _is_refused_by_limit(queue_id, in_rows[queue_id]):
                raise _refusal(in_rows[queue_id], QueueFull)
        if queue_ids:
            raise Restart("the parts of a queue's counts were opened or closed", partial(count_parts.join, queue_ids))
        if unmatched:
            raise _refusal(owners[unmatched[0]], ApplicationFull)

    return statements, check


def _row_statement(kind: str, identity: str, change: Counts, *, checks_limits: bool) -> Query:
    changes, guard = [], " AND parts_folded_at IS NULL" if kind == "queue" else ""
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
    params += [identity, *(amount for amount in change if amount > 0 and checks_limits)]
    return f"UPDATE orbit_{kind} SET {', '.join(changes)} WHERE {kind}_id = %s{guard}", params


def _is_refused_by_limit(queue_id: str, change: Counts) -> bool:
    """Whether a limit explains an update that matched no row. The other cause is that the queue had parts."""
    queue = Queue.objects.only("parts_folded_at", "unfinished", *count_parts.LIMITS).get(pk=queue_id)
    if queue.parts_folded_at is not None:
        return False
    if change.running > 0 and queue.max_running is not None:
        return True  # The claim is repeated anyway.
    limit = queue.max_unfinished
    return change.unfinished > 0 and limit is not None and queue.unfinished + change.unfinished > limit


def _refusal(change: Counts, full: Callable[[], Exception]) -> Exception:
    """If both counters rise, either limit may have refused. Repeating it without the claim shows which."""
    return full() if change.unfinished > 0 and change.running <= 0 else RunningLimit()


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
