"""Stores the token buckets that enforce the start rates of fairness keys, in `orbit_fairness_key`.

A key that takes its rate from the queue's defaults has no settings, so it gets a temporary row for its bucket. One
start counts as `per_us` units in a `StartBudget`, and as `TOKENS_PER_START` units in the column `tokens`.
"""

from collections.abc import Mapping

from tasks_app.databases.dialect import Query, insert_statement
from tasks_app.databases.transactions import Tx
from tasks_app.domain.limits.key_gates import TOKENS_PER_START
from tasks_app.domain.limits.quotas import StartBudget

_COLUMNS = ("queue_id", "fairness_key", "weight", "paused", "tokens", "tokens_at", "expires_at")


def store_statements(tx: Tx, queue_id: str, budgets: Mapping[str, StartBudget]) -> list[Query]:
    if not budgets:
        return []
    default_weight, is_paused = 1, False
    rows = []
    for key, budget in sorted(budgets.items()):
        tokens = tokens_of(budget, budget.level_at)
        expiry = full_at(budget, budget.level_at)
        rows.append((queue_id, key, default_weight, is_paused, tokens, budget.level_at, expiry))
    sql, params = insert_statement("orbit_fairness_key", _COLUMNS, rows)
    # A row with settings keeps its NULL, and a row must not expire before its hold ends. The hold is checked in SQL,
    # because it may have been committed after this transaction read the row.
    expires_at = "CASE WHEN {old} IS NULL OR orbit_fairness_key.held_until > {new} THEN {old} ELSE {new} END"
    changes = {"tokens": "{new}", "tokens_at": "{new}", "expires_at": expires_at}
    clause = tx.dialect.on_conflict("orbit_fairness_key", ("queue_id", "fairness_key"), changes)
    return [(f"{sql} {clause}", params)]


def tokens_of(budget: StartBudget, now_us: int) -> int:
    """Rounds down, so as not to exceed the rate."""
    return budget.level_now(now_us) * TOKENS_PER_START // budget.per_us


def full_at(budget: StartBudget, now_us: int) -> int:
    return budget.next_at(now_us, budget.starts)
