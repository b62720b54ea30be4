"""Decides whether a fairness key may run another task. An *idle* gate has the key's limits, but counts no tasks yet.

Gates are read without locks. The ledger's flush reads them again under the queue's lock, and makes the final decision.
"""

from collections.abc import Collection, Mapping, Sequence
from enum import Enum
from typing import Any, Final, NamedTuple

from tasks_app.contract.start_budgets import StartBudget
from tasks_app.databases import dialect
from tasks_app.databases.dialect import Query
from tasks_app.databases.transactions import Tx
from tasks_app.instants import US_PER_MS
from tasks_app.states import TaskState

# The unit of the column `tokens` does not depend on the rate, so a changed rate keeps the remaining starts.
TOKENS_PER_START: Final = 1_000_000

# In SQL, `q` is `orbit_queue` and `k` is `orbit_fairness_key`.
DEFAULT_COLUMNS: Final = "q.key_max_running, q.key_start_rate_starts, q.key_start_rate_per_ms"
KEY_COLUMNS: Final = (
    "k.weight, k.paused, k.max_running, k.start_rate_starts, k.start_rate_per_ms, k.tokens, k.tokens_at, k.held_until"
)
HAS_KEY_LIMITS_SQL: Final = (
    "(q.has_restricted_keys OR COALESCE(q.key_max_running, q.key_start_rate_starts) IS NOT NULL)"
)


class KeySettings(NamedTuple):
    """None means that the queue's default applies."""

    weight: int = 1
    max_running: int | None = None
    start_rate: tuple[int, int] | None = None  # (starts, per_ms)
    paused: bool = False


class ClosedReason(Enum):
    PAUSED = "KEY_PAUSED"
    HELD = "KEY_HELD"
    LIMIT = "KEY_LIMIT"
    START_RATE = "KEY_START_RATE"


class Defaults(NamedTuple):
    max_running: int | None
    starts: int | None
    per_ms: int | None


class KeyRow(NamedTuple):
    """All values are None for a key without a row."""

    weight: int | None = None
    paused: bool | None = None
    max_running: int | None = None
    starts: int | None = None
    per_ms: int | None = None
    tokens: int | None = None  # the bucket's content at `tokens_at`; None if it is full
    tokens_at: int | None = None
    held_until: int | None = None


class KeyGate(NamedTuple):
    weight: int
    paused: bool
    max_running: int | None
    budget: StartBudget | None
    running: int
    reserved: int  # each of these will use one start of the budget
    held_until: int = 0

    def allowance(self, now_us: int) -> int | None:
        """Returns how many more tasks may be claimed, or None without limits. It is negative above a limit."""
        free = []
        if self.max_running is not None:
            free.append(self.max_running - self.running)
        if self.budget is not None:
            free.append(self.budget.left(now_us) - self.reserved)
        if self.paused or self.held_until > now_us:
            free.append(-self.running)  # A pause or a hold acts like a `max_running` of 0.
        return min(free, default=None)

    def closed_reason(self, now_us: int) -> ClosedReason | None:
        if self.paused:
            return ClosedReason.PAUSED
        if self.held_until > now_us:
            return ClosedReason.HELD
        if self.max_running is not None and self.running >= self.max_running:
            return ClosedReason.LIMIT
        if self.budget is not None and self.budget.left(now_us) <= self.reserved:
            return ClosedReason.START_RATE
        return None

    def next_start_at(self, now_us: int) -> int | None:
        """Returns when a hold or the start rate allows the next claim, if one of them prevents it."""
        reason = self.closed_reason(now_us)
        if reason is ClosedReason.HELD:
            return self.held_until
        if self.budget is None or reason is not ClosedReason.START_RATE:
            return None
        if self.reserved >= self.budget.starts:
            return None  # Even a full bucket has no start left beyond those of the reserved tasks.
        return self.budget.next_at(now_us, self.reserved + 1)

    @property
    def has_limits(self) -> bool:
        return self.max_running is not None or self.budget is not None

    @property
    def excess(self) -> int:
        """The number of tasks above a `max_running` that was lowered after they were claimed."""
        return 0 if self.max_running is None else max(0, self.running - self.max_running)

    def after(self, *, running: int, reserved: int) -> KeyGate:
        """Returns the gate with these numbers added to its counts."""
        counts = self.running + running, self.reserved + reserved
        return KeyGate(self.weight, self.paused, self.max_running, self.budget, *counts, self.held_until)


def idle_gate(defaults: Defaults, row: KeyRow) -> KeyGate:
    max_running = defaults.max_running if row.max_running is None else row.max_running
    starts, per_ms = (defaults.starts, defaults.per_ms) if row.starts is None else (row.starts, row.per_ms)
    budget = None
    if starts is not None and per_ms is not None:
        per_us = per_ms * US_PER_MS
        # Convert `tokens` to the unit of `StartBudget`, in which one start counts as `per_us`.
        level = starts * per_us if row.tokens is None else row.tokens * per_us // TOKENS_PER_START
        budget = StartBudget(starts, per_us, level, row.tokens_at or 0)
    return KeyGate(
        row.weight or 1, bool(row.paused), max_running, budget, running=0, reserved=0, held_until=row.held_until or 0
    )


def read(tx: Tx, queue_id: str, keys: Collection[str]) -> dict[str, KeyGate]:
    if not keys:
        return {}
    defaults_query = f"SELECT {DEFAULT_COLUMNS} FROM orbit_queue q WHERE q.queue_id = %s", [queue_id]
    (defaults,), settings, counts = tx.queries(
        defaults_query, settings_query(queue_id, keys), counts_query(tx, queue_id, keys)
    )
    return with_counts(idle_gates(Defaults._make(defaults), keys, settings), counts)


def settings_query(queue_id: str, keys: Collection[str]) -> Query:
    sql = (
        f"SELECT fairness_key, {KEY_COLUMNS} FROM orbit_fairness_key k"
        f" WHERE queue_id = %s AND fairness_key IN ({dialect.placeholders(keys)})"
    )
    return sql, [queue_id, *keys]


def idle_gates(defaults: Defaults, keys: Collection[str], settings: Sequence[Sequence[Any]]) -> dict[str, KeyGate]:
    default_gate = idle_gate(defaults, KeyRow())
    own = {key: idle_gate(defaults, KeyRow._make(columns)) for key, *columns in settings}
    return {key: own.get(key, default_gate) for key in keys}


def counts_query(tx: Tx, queue_id: str, keys: Collection[str]) -> Query:
    # This runs once for each state, because with `state IN`, old statistics can make MariaDB read the whole queue.
    in_state = (
        "SELECT state, fairness_key, COUNT(*)"
        f" FROM orbit_task{tx.dialect.force_index('task_of_fairness_key')} WHERE queue_id = %s"
        f" AND state = %s AND fairness_key IN ({dialect.placeholders(keys)}) GROUP BY state, fairness_key"
    )
    sql = tx.dialect.union_all([in_state, in_state])
    return sql, [queue_id, "RESERVED", *keys, queue_id, "RUNNING", *keys]


def with_counts(idle: Mapping[str, KeyGate], counts: Sequence[Sequence[Any]]) -> dict[str, KeyGate]:
    gates = dict(idle)
    for state, key, count in counts:
        gates[key] = gates[key].after(running=count, reserved=count if state == TaskState.RESERVED else 0)
    return gates
