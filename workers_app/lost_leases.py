"""Counts how often each worker session lost a lease, for the admin site."""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from tasks_app import dialect
from tasks_app.states import AttemptState
from tasks_app.transactions import reading

STARTS_LOOKED_AT: Final = 10_000


def lost_leases(session_ids: Collection[str]) -> dict[str, int]:
    """Attempts of each session that ended by a lost lease; sessions without one are left out.

    No index leads from a session to its attempts, and every start would pay for one. The newest `STARTS_LOOKED_AT`
    starts of all workers are searched instead, so only recent losses are counted.
    """
    if not session_ids:
        return {}
    wanted = sorted(session_ids)
    with reading() as tx:
        rows = tx.rows(
            "SELECT session_id, COUNT(*) FROM (SELECT session_id, state FROM orbit_attempt"  # noqa: S608
            f" ORDER BY attempt_id DESC LIMIT {STARTS_LOOKED_AT}) newest"
            f" WHERE state = %s AND session_id IN ({dialect.placeholders(wanted)}) GROUP BY session_id",
            [AttemptState.LOST.value, *wanted],
        )
    return {session_id: int(count) for session_id, count in rows}
