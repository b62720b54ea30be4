"""Writes holds. A hold is a time that claims and starts compare with the clock, so nothing has to end it.

Like a pause, it does not stop a concurrent transaction that has already read the limits.
"""

from collections.abc import Collection

from tasks_app.databases.dialect import Query, insert_statement
from tasks_app.databases.transactions import Tx
from tasks_app.domain.limits.quotas import lock_queue_rows
from tasks_app.instants import US_PER_MS
from tasks_app.limits import HOLD_MS_MAX
from tasks_app.rules.attempt_items import Hold, Snooze

_KEY_COLUMNS = ("queue_id", "fairness_key", "weight", "paused", "tokens_at", "held_until", "expires_at")


class Holds:
    """The holds that one transaction adds. The key None stands for the whole queue."""

    def __init__(self) -> None:
        self._until: dict[tuple[str, str | None], int] = {}

    def __bool__(self) -> bool:
        return bool(self._until)

    def add(self, snooze: Snooze, queue_id: str, fairness_key: str | None, now_us: int) -> None:
        """Adds the hold that a snooze asks for, if any.

        It applies even if the snoozing task ends, because other tasks may meet the same limit.
        """
        is_for_key = snooze.hold is Hold.FAIRNESS_KEY and fairness_key is not None
        if is_for_key or snooze.hold is Hold.QUEUE:
            held = queue_id, fairness_key if is_for_key else None
            until = now_us + min(snooze.after_ms, HOLD_MS_MAX) * US_PER_MS
            self._until[held] = max(until, self._until.get(held, 0))

    def covers(self, queue_id: str, key: str | None) -> bool:
        return (queue_id, None) in self._until or (queue_id, key) in self._until

    def write(self, tx: Tx, *, lock: Collection[str]) -> None:
        """Writes the holds, after locking `lock`, which must name all queues that the transaction updates."""
        lock_queue_rows(tx, lock)
        statements: list[Query] = []
        for (queue_id, key), until in self._until.items():
            # `keys_held_until` tells claims that they must read the gates of this queue's keys.
            column = "held_until" if key is None else "keys_held_until"
            sql = f"UPDATE orbit_queue SET {column} = %s WHERE queue_id = %s AND COALESCE({column}, 0) < %s"
            statements.append((sql, [until, queue_id, until]))
            if key is not None:
                statements.append(_key_statement(tx, queue_id, key, until))
        tx.script(statements)


def _key_statement(tx: Tx, queue_id: str, key: str, until: int) -> Query:
    """A key without settings gets a row that expires with the hold."""
    weight, is_paused, tokens_at = 1, False, 0
    row = (queue_id, key, weight, is_paused, tokens_at, until, until)
    sql, params = insert_statement("orbit_fairness_key", _KEY_COLUMNS, [row])
    changes = {
        "held_until": "CASE WHEN {old} > {new} THEN {old} ELSE {new} END",
        "expires_at": "CASE WHEN {old} < {new} THEN {new} ELSE {old} END",  # A row with settings keeps its NULL.
    }
    return f"{sql} {tx.dialect.on_conflict('orbit_fairness_key', ('queue_id', 'fairness_key'), changes)}", params
