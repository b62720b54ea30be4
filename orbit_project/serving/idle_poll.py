"""Asks in one statement which maintenance loops have work, so that idle loops need not query the database.

A loop still finds and checks its own rows. The queries here may therefore report too much, but never too little.
"""

from collections.abc import Collection, Sequence
from itertools import count
from math import ceil
from typing import Final

from tasks_app.databases.transactions import Tx, reading
from tasks_app.domain.alerts.sending import next_alert_sql
from tasks_app.domain.core.sweeps import sweeps
from tasks_app.domain.sequences.sequences import recheck_expected
from tasks_app.runtime.periodic import Loop

POLL_SECONDS: Final = 0.5  # the shortest interval of any loop, so that none is delayed
_ALWAYS_POLLED: Final = ("resource keys",)  # Every poll asks about this loop, because tasks wait for its work.
# A server that makes a sequence's `recheck_at` due also sets its own `recheck_expected`. But the writer may have been a
# management command, or a server that has since stopped, so every tenth poll reads the table.
_SEQUENCES_PERIOD: Final = 10


class IdlePoll:
    """Asks about each loop only as often as it would run, because the database must plan every subquery."""

    def __init__(self, loops: Sequence[Loop]) -> None:
        self._periods = {
            loop: 1 if loop.name in _ALWAYS_POLLED else ceil(loop.seconds / POLL_SECONDS) for loop in loops
        }
        self._steps = count()

    def step(self) -> None:
        poll_number = next(self._steps)
        due = [loop for loop, period in self._periods.items() if poll_number % period == 0]
        poll(due, with_sequences=poll_number % _SEQUENCES_PERIOD == 0)


def poll(loops: Sequence[Loop], *, with_sequences: bool = True) -> None:
    """If the query fails, no loop counts as idle. Otherwise one locked table would stop them all."""
    idle: set[str] = set()
    try:
        idle = idle_loops({loop.name for loop in loops}, with_sequences=with_sequences)
    finally:
        for loop in loops:
            loop.set_idle(loop.name in idle)


def idle_loops(among: Collection[str] | None = None, *, with_sequences: bool = True) -> set[str]:
    with reading() as tx:
        queries = [(name, select) for name, select in _due_times(tx) if among is None or name in among]
        if recheck_expected.is_set():
            queries.append(("resource keys", "SELECT 0"))
        elif with_sequences:
            queries.append(("resource keys", _earliest("orbit_sequence", "recheck_at")))
        names, selects = zip(*queries, strict=True)
        ((now_us, *times),) = tx.rows(f"SELECT {tx.now_sql}, " + ", ".join(f"({select})" for select in selects))
    due = {name for name, due_at in zip(names, times, strict=True) if due_at is not None and due_at <= now_us}
    return set(names) - due


def _due_times(tx: Tx) -> list[tuple[str, str]]:
    """Pairs a loop's name with a query for the time from which it has work. 0 means now, and NULL means never.

    A loop with several queries has work if any of them is due. A loop that is not listed is never idle.
    """
    return [
        ("sweep", sweeps.next_sweep_sql(tx)),
        ("children", "SELECT 0 FROM orbit_wait WHERE child_id > '' ORDER BY child_id LIMIT 1"),
        ("resource keys", _earliest("orbit_resource_key", "recheck_at")),
        ("fairness keys", _earliest("orbit_fairness_key", "expires_at")),
        ("fairness keys", "SELECT 0 FROM orbit_queue WHERE has_fairness_keys LIMIT 1"),
        ("plans", _earliest("orbit_plan", "next_fire_at")),
        ("webhooks", "SELECT 0 FROM orbit_webhook WHERE paused_at IS NULL LIMIT 1"),
        ("erasure", _earliest("orbit_erasure", "due_at")),
        ("bulk operations", _earliest("orbit_bulk_operation", "run_at")),
        # An empty table means that the first observation is due now.
        ("observation", "SELECT COALESCE(MIN(due_at), 0) FROM orbit_observation"),
        ("alerts", next_alert_sql(tx)),
    ]


def _earliest(table: str, column: str) -> str:
    return f"SELECT MIN({column}) FROM {table} WHERE {column} IS NOT NULL"
