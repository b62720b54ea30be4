"""Decides which priorities of a queue are starving.

A priority is starving if one of its tasks has been due for too long, unless that task is *blocked* on purpose: its
handler is paused, or its fairness key is paused or at a limit. Searching a whole queue is slow, so a few likely tasks
are tried first, one from each group.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import Final

from django.conf import settings

from tasks_app.databases import dialect
from tasks_app.databases.transactions import Tx
from tasks_app.domain.limits import key_gates, paused_handlers
from tasks_app.domain.reports.ready_groups import ready_groups, ready_tasks_sql
from tasks_app.instants import US_PER_MS, US_PER_SECOND
from tasks_app.limits import AGED_STEP_SECONDS
from tasks_app.models.counts import count_sql

STEP_US: Final = AGED_STEP_SECONDS * US_PER_SECOND
SHORT_QUEUE: Final = 10_000
SEEK_ROWS: Final = 500  # old tasks read at a time; the other tasks of a blocked key are skipped


def starving_priorities(tx: Tx, queue_id: str, oldest_at: Mapping[int, int]) -> list[int]:
    """Returns the priorities with a task that has waited for `ORBIT_STARVATION_ALERT_MS` and is not blocked.

    `oldest_at` has the oldest `available_at` of each priority, and gives the order of the result.
    """
    due_by = tx.now_us - settings.ORBIT.starvation_alert_ms * US_PER_MS
    overdue = [priority for priority, at in oldest_at.items() if at <= due_by]
    if not overdue:
        return []
    paused = paused_handlers.in_queue(tx, queue_id)
    if paused:
        unpaused = [(lane, ref, tier) for lane, ref, tier in ready_groups(tx, queue_id) if ref not in paused]
        return [priority for priority in overdue if _starves_among(tx, queue_id, unpaused, priority, due_by, paused)]
    unfinished = count_sql(tx.connection, "q", "queue_id", "unfinished")
    sql = f"SELECT has_fairness_keys, {unfinished} FROM orbit_queue q WHERE queue_id = %s"
    has_keys, tasks = tx.row(sql, [queue_id]) or (False, 0)
    if not has_keys:
        return overdue
    # In a long queue, each priority's oldest task is tried first, because it is usually not blocked.
    groups = list(ready_groups(tx, queue_id)) if tasks > SHORT_QUEUE else []
    return [
        priority
        for priority in overdue
        if _is_oldest_unblocked(tx, queue_id, groups, priority, oldest_at[priority])
        or _has_unblocked_task(tx, queue_id, priority, due_by)
    ]


def _starves_among(
    tx: Tx, queue_id: str, groups: Sequence[tuple[int, int, int]], priority: int, due_by: int, paused: Collection[int]
) -> bool:
    """Tries the first overdue task of each other handler's group first, since a whole search reads the paused tasks."""
    sql = (
        f"SELECT fairness_key FROM {ready_tasks_sql(tx)} AND lane = %s AND handler_ref = %s AND tier = %s"
        " AND dispatch_at <= %s AND available_at - dispatch_at = %s ORDER BY dispatch_at LIMIT 1"
    )
    queries = []
    for lane, handler_ref, tier in groups:
        if tier in (0, -priority):
            head_start_us = (priority + tier) * STEP_US
            queries.append((sql, [queue_id, lane, handler_ref, tier, due_by - head_start_us, head_start_us]))
    keys = {key for rows in tx.queries(*queries) for (key,) in rows} if queries else set()
    if not keys:
        return False
    return _is_any_key_open(tx, queue_id, keys) or _has_unblocked_task(tx, queue_id, priority, due_by, paused)


def _is_oldest_unblocked(
    tx: Tx, queue_id: str, groups: Sequence[tuple[int, int, int]], priority: int, available_at: int
) -> bool:
    """Looks the priority's oldest task up in each of the `groups`, because its own is not known."""
    if not groups:
        return False
    sql = (
        f"SELECT fairness_key FROM {ready_tasks_sql(tx)} AND lane = %s AND handler_ref = %s AND tier = %s"
        " AND dispatch_at = %s AND available_at = %s LIMIT 1"
    )
    queries = [
        (sql, [queue_id, lane, handler_ref, tier, available_at - (priority + tier) * STEP_US, available_at])
        for lane, handler_ref, tier in groups
    ]
    keys = {key for rows in tx.queries(*queries) for (key,) in rows}
    return _is_any_key_open(tx, queue_id, keys)


def _is_any_key_open(tx: Tx, queue_id: str, keys: Collection[str | None]) -> bool:
    if None in keys:
        return True
    named = {key for key in keys if key is not None}
    gates = key_gates.read(tx, queue_id, named)
    return any(gate.closed_reason(tx.now_us) is None for gate in gates.values())


def _has_unblocked_task(tx: Tx, queue_id: str, priority: int, due_by: int, paused: Collection[int] = ()) -> bool:
    index = tx.dialect.force_index("task_of_fairness_key")
    # The priority is computed from the columns of the index, so that no row is read.
    overdue = (
        f"SELECT fairness_key FROM orbit_task{index} WHERE queue_id = %s AND state = 'READY' AND available_at <= %s"
        f" AND available_at - {tx.dialect.filter_only('dispatch_at')} = (%s + tier) * {STEP_US}"
    )
    if paused:
        overdue += f" AND handler_ref NOT IN ({dialect.placeholders(paused)})"
    params = [queue_id, due_by, priority, *paused]
    if tx.row(f"{overdue} AND fairness_key IS NULL LIMIT 1", params):
        return True
    after = ""
    while rows := tx.rows(f"{overdue} AND fairness_key > %s ORDER BY fairness_key LIMIT {SEEK_ROWS}", [*params, after]):
        gates = key_gates.read(tx, queue_id, {key for (key,) in rows})
        if any(gate.closed_reason(tx.now_us) is None for gate in gates.values()):
            return True
        (after,) = rows[-1]
    return False
