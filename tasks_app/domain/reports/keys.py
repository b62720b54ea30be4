"""Reports the fairness keys of a queue: their own settings, and their *load*, the numbers of ready and running tasks.

Keys are not declared, so a list combines the stored keys that have settings or a hold with those of the queue's tasks.
Tasks are counted in the index `task_of_fairness_key`, without locks and without reading their rows.
"""

import time
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Final, NamedTuple

from django.db.models import Q, QuerySet

from tasks_app.databases import dialect
from tasks_app.databases.transactions import Tx, database_now_us, reading
from tasks_app.domain.reports import statistics
from tasks_app.domain.tenants import queues
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.instants import US_PER_MS, process_now_us
from tasks_app.models import FairnessKey, Queue
from tasks_app.states import TaskState

# How many tasks are read at a time to find keys. The next read skips the remaining tasks of the last key found.
SEEK_ROWS: Final = 500
_ACTIVE: Final = (TaskState.READY.value, TaskState.RESERVED.value, TaskState.RUNNING.value)


@dataclass(frozen=True, slots=True)
class KeyReport:
    """`max_running` and `start_rate` are None if the queue's default applies. `running` includes reserved tasks."""

    key: str
    weight: int
    max_running: int | None
    start_rate: tuple[int, int] | None
    paused: bool
    ready: int
    running: int
    oldest_waiting_ms: int | None
    held_until: datetime | None = None


class Busiest(NamedTuple):
    keys: list[KeyReport]
    total: int  # all keys with ready or running tasks


class _Load(NamedTuple):
    ready: int = 0
    running: int = 0
    oldest_at: int | None = None


def page(
    principal: Principal, queue_id: str, *, limit: int, after: str | None, only: str | None = None
) -> tuple[list[KeyReport], str | None]:
    """Returns the keys after `after`, and the next page's `after`. `only` limits the list to that one key."""
    queues.get(principal, queue_id)  # This raises for an unknown queue, or one outside the scope.
    if only is not None:
        report = get(queue_id, only)
        has_tasks = report.ready or report.running
        is_listed = has_tasks or _with_settings_or_hold(queue_id).filter(fairness_key=only).exists()
        return [report] if is_listed else [], None
    later_stored_keys = _with_settings_or_hold(queue_id).filter(fairness_key__gt=after or "").order_by("fairness_key")
    # Each source supplies more keys than fit, so the first `limit` of their union have no gaps.
    keys_of_both_sources = set(later_stored_keys.values_list("fairness_key", flat=True)[: limit + 1])
    with reading() as tx:
        for state in _ACTIVE:
            keys_of_both_sources.update(_keys_in_state(tx, queue_id, state, after=after or "", count=limit + 1))
    keys = sorted(keys_of_both_sources)
    return of_keys(queue_id, keys[:limit]), keys[limit - 1] if len(keys) > limit else None


def get(queue_id: str, key: str) -> KeyReport:
    return of_keys(queue_id, [key])[0]


def of_keys(queue_id: str, keys: Sequence[str]) -> list[KeyReport]:
    if not keys:
        return []
    with reading() as tx:
        loads = _loads(tx, queue_id, keys)
    return _reports(queue_id, {key: loads.get(key, _Load()) for key in keys})


@dataclass(slots=True)
class _Ranking:
    loads: Mapping[str, _Load]  # busiest first
    total: int
    seconds: float  # how long counting took
    valid_until: float


_long_queues: dict[tuple[str, int], _Ranking] = {}  # the cache of `busiest`, by its queue ID and `count`


def busiest(queue: Queue, count: int) -> Busiest:
    """Returns the `count` keys with the highest load. It reads every task, so a long queue's ranking is cached."""
    is_long = queue.unfinished > statistics.LONG_QUEUE
    ranking, now = _long_queues.get((queue.pk, count)), time.monotonic()
    if ranking is None or not is_long or now >= ranking.valid_until:
        if ranking is not None:
            # Other callers use the old ranking while this call counts.
            ranking.valid_until = now + statistics.CACHE_FACTOR * ranking.seconds
        ranking = _rank(queue.pk, count)
    if is_long:
        _long_queues[queue.pk, count] = ranking
    else:
        _long_queues.pop((queue.pk, count), None)
    return Busiest(_reports(queue.pk, ranking.loads), ranking.total)


def busiest_if_quick(queue: Queue, count: int) -> Busiest | None:
    """Like `busiest`, but returns None if that would be slow: a long queue has keys, and no valid cached ranking."""
    if queue.unfinished <= statistics.LONG_QUEUE or not queue.has_fairness_keys:
        return busiest(queue, count)
    ranking = _long_queues.get((queue.pk, count))
    if ranking is None or time.monotonic() >= ranking.valid_until:
        return None
    return Busiest(_reports(queue.pk, ranking.loads), ranking.total)


def _rank(queue_id: str, count: int) -> _Ranking:
    began_at = time.monotonic()
    with reading() as tx:
        rows = tx.rows(
            f"SELECT *, COUNT(*) OVER () FROM ({_loads_sql(tx, 'fairness_key IS NOT NULL')}) loads"
            f" ORDER BY ready + running DESC, fairness_key LIMIT {count}",
            [queue_id] * len(_ACTIVE),
        )
    loads = {key: _Load(int(ready), int(running), oldest_at) for key, ready, running, oldest_at, _ in rows}
    total = next((key_count for *_, key_count in rows), 0)
    ended_at = time.monotonic()
    seconds = ended_at - began_at
    return _Ranking(loads, total, seconds, ended_at + statistics.CACHE_FACTOR * seconds)


def _loads(tx: Tx, queue_id: str, keys: Collection[str]) -> dict[str, _Load]:
    queries = [
        (_loads_sql(tx, f"fairness_key IN ({dialect.placeholders(some)})"), [queue_id, *some] * len(_ACTIVE))
        for some in tx.dialect.seek_lists(keys)
    ]
    rows = [row for result in tx.queries(*queries) for row in result]
    return {key: _Load(int(ready), int(running), oldest_at) for key, ready, running, oldest_at in rows}


def _loads_sql(tx: Tx, condition: str) -> str:
    """Selects each key with its `_Load`. The parameters are the queue and those of `condition`, once per state.

    Each state is grouped on its own, which the database does in the order of the index.
    """
    selects = []
    for state in _ACTIVE:
        if state == TaskState.READY:  # This state comes first, so its SELECT names the columns.
            columns = "COUNT(*) AS ready, 0 AS running, MIN(available_at) AS oldest_at"
        else:
            columns = "0, COUNT(*), NULL"
        tasks = f"{_tasks_of_queue(tx)} AND state = '{state}' AND {condition}"
        selects.append(f"SELECT fairness_key, {columns} FROM {tasks} GROUP BY fairness_key")
    by_state = " UNION ALL ".join(selects)
    return (
        "SELECT fairness_key, SUM(ready) AS ready, SUM(running) AS running, MIN(oldest_at) AS oldest_at"
        f" FROM ({by_state}) by_state GROUP BY fairness_key"
    )


def _keys_in_state(tx: Tx, queue_id: str, state: str, *, after: str, count: int) -> list[str]:
    keys: list[str] = []
    while len(keys) < count:
        rows = tx.rows(
            f"SELECT fairness_key FROM {_tasks_of_queue(tx)} AND state = %s AND fairness_key > %s"
            f" ORDER BY fairness_key LIMIT {SEEK_ROWS}",
            [queue_id, state, keys[-1] if keys else after],
        )
        keys += dict.fromkeys(key for (key,) in rows)
        if len(rows) < SEEK_ROWS:
            break
    return keys


def _tasks_of_queue(tx: Tx) -> str:
    return f"orbit_task{tx.dialect.force_index('task_of_fairness_key')} WHERE queue_id = %s"


def _with_settings_or_hold(queue_id: str) -> QuerySet[FairnessKey]:
    # A row with settings never expires.
    return FairnessKey.objects.filter(Q(expires_at=None) | Q(held_until__gt=process_now_us()), queue_id=queue_id)


def _reports(queue_id: str, loads: Mapping[str, _Load]) -> list[KeyReport]:
    rows = _with_settings_or_hold(queue_id).filter(fairness_key__in=list(loads))
    stored = {row.fairness_key: row for row in rows}
    defaults, now_us = FairnessKey(), database_now_us()
    reports = []
    for key, (ready, running, oldest_at) in loads.items():
        own = stored.get(key, defaults)
        waited_ms = None if oldest_at is None else max(0, now_us - oldest_at) // US_PER_MS
        settings = own.weight, own.max_running, own.start_rate, own.paused
        reports.append(KeyReport(key, *settings, ready, running, waited_ms, own.hold_ends_at))
    return reports
