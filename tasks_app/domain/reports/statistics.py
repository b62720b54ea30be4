"""Counts the tasks of a queue: by state, by priority with the oldest wait, and the remaining start rate.

Counting 100,000 tasks takes the database half a second, and a dashboard asks every few seconds. The count of a long
queue is therefore cached.

A due task is either READY, or *waking*: still SCHEDULED, because no sweep has made it READY yet. For lists of queues,
the counts of due and retrying tasks stop at `COUNTED_MAX`.
"""

import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from django.conf import settings

from tasks_app.databases import dialect
from tasks_app.databases.transactions import Tx, reading
from tasks_app.domain.core.records.wake_index import after_bookmark
from tasks_app.domain.limits import key_gates, queue_limits
from tasks_app.domain.tenants import queues
from tasks_app.domain.tenants.applications import budget_of
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.instants import US_PER_MS, US_PER_SECOND
from tasks_app.limits import AGED_STEP_SECONDS
from tasks_app.models import Queue
from tasks_app.models.tenancy import count_sql
from tasks_app.states import Lane, TaskState

LONG_QUEUE: Final = 10_000
CACHE_FACTOR: Final = 20  # a count is cached for this multiple of the time it took
FRONT_ROWS: Final = 500  # the tasks that `longest_waits` reads of each group

Backlog = dict[int, tuple[int, int]]  # priority, highest first -> (waiting tasks, their oldest `available_at`)

STEP_US: Final = AGED_STEP_SECONDS * US_PER_SECOND  # the head start for each priority level under AGED
SEEK_ROWS: Final = 500  # the tasks that `_has_unblocked_task` reads at a time

COUNTED_MAX: Final = LONG_QUEUE
# The ORDER BY only makes PostgreSQL use the claim index. In `task_in_state`, it would read every delayed task too.
_RETRYING: Final = f"state = 'SCHEDULED' AND lane = {Lane.BACK_OFF.value} ORDER BY handler_ref, tier, dispatch_at"


@dataclass(frozen=True, slots=True)
class QueueStatistics:
    """`backlog` and `oldest_waiting_ms` are by priority, highest first."""

    counts: Mapping[str, int]
    backlog: Mapping[int, int]
    oldest_waiting_ms: Mapping[int, int]
    starts_left: int | None
    next_start_at: int | None  # now, if a start is left
    head_task_id: str | None  # the first READY task in claim order, not a sequence's head
    backing_off: int  # tasks that wait for a retry
    starving_priorities: Sequence[int]


def of_queue(principal: Principal, queue_id: str, *, states: Collection[str] = TaskState.values) -> QueueStatistics:
    """Returns a queue's statistics. It can have millions of ended tasks, so name only the `states` that you need."""
    budget = budget_of(queues.get(principal, queue_id))
    with reading() as tx:
        now_us = tx.now_us
        count = _count(tx, queue_id, frozenset(states), now_us)
        head = _head(tx, queue_id)
        starving = starving_priorities(tx, queue_id, oldest_of(count.backlog))
    waiting, oldest_waiting_ms = _by_priority(count.backlog, now_us)
    return QueueStatistics(
        counts={state: tasks for state, tasks in count.by_state.items() if state in states},
        backlog=waiting,
        oldest_waiting_ms=oldest_waiting_ms,
        starts_left=None if budget is None else budget.left(now_us),
        next_start_at=None if budget is None else budget.next_at(now_us),
        head_task_id=head,
        backing_off=count.backing_off,
        starving_priorities=starving,
    )


def depth(queue_id: str) -> tuple[dict[int, int], dict[int, int]]:
    """Returns only the `backlog` and `oldest_waiting_ms` of `QueueStatistics`."""
    with reading() as tx:
        return _by_priority(_count(tx, queue_id, frozenset({TaskState.READY}), tx.now_us).backlog, tx.now_us)


def _by_priority(found: Backlog, now_us: int) -> tuple[dict[int, int], dict[int, int]]:
    counts = {priority: waiting for priority, (waiting, _) in found.items()}
    return counts, {priority: max(0, now_us - at) // US_PER_MS for priority, (_, at) in found.items()}


@dataclass(slots=True)
class _Count:
    by_state: Mapping[str, int]
    backing_off: int
    backlog: Backlog
    seconds: float = 0.0  # how long counting took
    valid_until: float = 0.0


_long_queues: dict[tuple[str, frozenset[str]], _Count] = {}


def _count(tx: Tx, queue_id: str, states: frozenset[str], now_us: int) -> _Count:
    """Counts a queue's tasks, or returns the cached count of a long queue."""
    cached, began_at = _long_queues.get((queue_id, states)), time.monotonic()
    if cached is not None:
        if began_at < cached.valid_until:
            return cached
        cached.valid_until = began_at + CACHE_FACTOR * cached.seconds  # others use the old count while this call counts
    # READY tasks are counted with the backlog, so that they are read only once.
    rows = _count_by_state_and_lane(tx, queue_id, states - {TaskState.READY})
    due, ready = _backlog_and_ready(tx, queue_id, now_us, rows_max=None)
    by_state = {state.value: 0 for state in TaskState}
    by_state[TaskState.READY.value] = ready if TaskState.READY in states else 0
    for state, _, tasks in rows:
        by_state[state] += tasks
    backing_off = sum(tasks for _, lane, tasks in rows if lane == Lane.BACK_OFF)
    fresh = _Count(by_state, backing_off, due)
    if sum(by_state.values()) > LONG_QUEUE:
        ended_at = time.monotonic()
        fresh.seconds = ended_at - began_at
        fresh.valid_until = ended_at + CACHE_FACTOR * fresh.seconds
        _long_queues[queue_id, states] = fresh
    else:
        _long_queues.pop((queue_id, states), None)
    return fresh


def _count_by_state_and_lane(tx: Tx, queue_id: str, states: Collection[str]) -> list[Any]:
    index = tx.dialect.force_index("task_in_state")
    # Given a list of states, PostgreSQL may read the queue's other states too, so each state gets its own SELECT.
    tasks_in_state = f"orbit_task{index} WHERE queue_id = %s AND state = %s"
    select = f"SELECT state, lane, COUNT(*) FROM {tasks_in_state} GROUP BY state, lane"
    params = [value for state in states for value in (queue_id, state)]
    return tx.rows(" UNION ALL ".join([select] * len(states)), params) if states else []


def scheduled(tx: Tx, queue_id: str, *, rows_max: int) -> tuple[int, int]:
    """Returns the numbers of delayed tasks and of those that await a retry, among at most `rows_max` SCHEDULED ones."""
    index = tx.dialect.force_index("task_to_claim")
    rows = tx.rows(
        f"SELECT lane, COUNT(*) FROM (SELECT lane FROM orbit_task{index} WHERE queue_id = %s AND state = 'SCHEDULED'"
        f" LIMIT {rows_max}) waiting GROUP BY lane",
        [queue_id],
    )
    by_lane = {lane: int(count) for lane, count in rows}
    return by_lane.get(Lane.OPEN.value, 0), by_lane.get(Lane.BACK_OFF.value, 0)


def backlog(tx: Tx, queue_id: str, now_us: int, *, rows_max: int | None = None) -> Backlog:
    """Counts the waking tasks and up to `rows_max` READY ones."""
    by_priority, _ = _backlog_and_ready(tx, queue_id, now_us, rows_max=rows_max)
    return by_priority


def _backlog_and_ready(tx: Tx, queue_id: str, now_us: int, *, rows_max: int | None) -> tuple[Backlog, int]:
    """Returns the backlog, and how many of its tasks are READY."""
    ready_tasks, wake_index = ready_tasks_sql(tx), tx.dialect.force_index("task_to_wake")
    if rows_max is not None:
        ready_tasks = f"(SELECT tier, available_at, dispatch_at FROM {ready_tasks} LIMIT {rows_max}) line"
    # Due tasks that are still SCHEDULED are found by `wake_at`: millions of others may not be due.
    rows = tx.rows(
        "SELECT tier, advantage, SUM(waiting), MIN(oldest), SUM(is_ready * waiting) FROM ("
        "SELECT tier, available_at - dispatch_at AS advantage, COUNT(*) AS waiting, MIN(available_at) AS oldest,"
        f" 1 AS is_ready FROM {ready_tasks} GROUP BY tier, available_at - dispatch_at"
        " UNION ALL "
        "SELECT tier, available_at - dispatch_at, COUNT(*), MIN(available_at), 0"
        f" FROM orbit_task{wake_index}"
        " WHERE application_id = (SELECT application_id FROM orbit_queue WHERE queue_id = %s) AND wake_at <= %s"
        f" AND {tx.dialect.filter_only('queue_id')} = %s AND state = 'SCHEDULED' AND available_at <= %s"
        f"{after_bookmark()} GROUP BY tier, available_at - dispatch_at) due GROUP BY tier, advantage",
        [queue_id, queue_id, now_us, queue_id, now_us],
    )
    by_priority = {_priority_of(tier, int(advantage)): (int(count), at) for tier, advantage, count, at, _ in rows}
    ready_count = sum(int(ready) for *_, ready in rows)
    return dict(sorted(by_priority.items(), reverse=True)), ready_count


def _priority_of(tier: int, advantage_us: int) -> int:
    return advantage_us // STEP_US - tier


def oldest_of(found: Backlog) -> dict[int, int]:
    return {priority: at for priority, (_, at) in found.items()}


def longest_waits(tx: Tx, queue_id: str, now_us: int) -> dict[int, int]:
    """Returns the oldest `available_at` by priority, reading only the first tasks of each group.

    Under AGED, several priorities share a group. A priority is missing from the result if none of its tasks is among
    the first `FRONT_ROWS` of a group.
    """
    oldest = oldest_of(backlog(tx, queue_id, now_us, rows_max=0))  # only the waking tasks
    ready = ready_tasks_sql(tx)
    for lane, handler_ref, tier in ready_groups(tx, queue_id):
        rows = tx.rows(
            "SELECT available_at - dispatch_at, MIN(available_at) FROM"
            f" (SELECT available_at, dispatch_at FROM {ready} AND lane = %s AND handler_ref = %s AND tier = %s"
            f" ORDER BY dispatch_at LIMIT {FRONT_ROWS}) front GROUP BY available_at - dispatch_at",
            [queue_id, lane, handler_ref, tier],
        )
        for advantage, at in rows:
            priority = _priority_of(tier, int(advantage))
            oldest[priority] = min(at, oldest.get(priority, at))
    return oldest


def _head(tx: Tx, queue_id: str) -> str | None:
    """Returns the first READY task in claim order, even if it is blocked."""
    index = tx.dialect.force_index("task_to_claim")
    heads = []
    for lane in (Lane.OPEN, Lane.KEYED, Lane.HELD, Lane.YIELDED):
        handler_ref = 0
        while row := tx.row(
            f"SELECT handler_ref, tier, dispatch_at, available_at, task_id FROM orbit_task{index}"
            " WHERE queue_id = %s AND state = %s AND lane = %s AND handler_ref > %s"
            " ORDER BY handler_ref, tier, dispatch_at, available_at, task_id LIMIT 1",
            [queue_id, TaskState.READY.value, lane.value, handler_ref],
        ):
            handler_ref, *claim_order = row
            heads.append(claim_order)
    if not heads:
        return None
    *_, task_id = min(heads)
    return str(task_id)


def starving_priorities(tx: Tx, queue_id: str, oldest_at: Mapping[int, int]) -> list[int]:
    """Returns the starving priorities in the order of `oldest_at`, which has each one's oldest `available_at`."""
    due_by = tx.now_us - settings.ORBIT.starvation_alert_ms * US_PER_MS
    overdue = [priority for priority, at in oldest_at.items() if at <= due_by]
    if not overdue:
        return []
    paused = queue_limits.paused_handlers_in(tx, queue_id)
    if paused:
        unpaused = [(lane, ref, tier) for lane, ref, tier in ready_groups(tx, queue_id) if ref not in paused]
        return [priority for priority in overdue if _starves_among(tx, queue_id, unpaused, priority, due_by, paused)]
    unfinished = count_sql(tx.connection, "q", "queue_id", "unfinished")
    sql = f"SELECT has_fairness_keys, {unfinished} FROM orbit_queue q WHERE queue_id = %s"
    has_keys, tasks = tx.row(sql, [queue_id]) or (False, 0)
    if not has_keys:
        return overdue
    # In a long queue, each priority's oldest task is tried first, because it is usually not blocked.
    groups = list(ready_groups(tx, queue_id)) if tasks > LONG_QUEUE else []
    return [
        priority
        for priority in overdue
        if _is_oldest_unblocked(tx, queue_id, groups, priority, oldest_at[priority])
        or _has_unblocked_task(tx, queue_id, priority, due_by)
    ]


def _starves_among(
    tx: Tx, queue_id: str, groups: Sequence[tuple[int, int, int]], priority: int, due_by: int, paused: Collection[int]
) -> bool:
    """Whether the priority starves in a queue with paused handlers. `groups` are those of the other handlers.

    It tries the first overdue task of each group, because a whole search would read the paused tasks too.
    """
    sql = (
        f"SELECT fairness_key FROM {ready_tasks_sql(tx)} AND lane = %s AND handler_ref = %s AND tier = %s"
        " AND dispatch_at <= %s AND available_at - dispatch_at = %s ORDER BY dispatch_at LIMIT 1"
    )
    queries = []
    for lane, handler_ref, tier in groups:
        if tier in (0, -priority):  # its tier under AGED or STRICT
            head_start_us = (priority + tier) * STEP_US
            queries.append((sql, [queue_id, lane, handler_ref, tier, due_by - head_start_us, head_start_us]))
    keys = {key for rows in tx.queries(*queries) for (key,) in rows} if queries else set()
    if not keys:
        return False
    return _is_any_key_open(tx, queue_id, keys) or _has_unblocked_task(tx, queue_id, priority, due_by, paused)


def _is_oldest_unblocked(
    tx: Tx, queue_id: str, groups: Sequence[tuple[int, int, int]], priority: int, available_at: int
) -> bool:
    """Whether the priority's oldest task is not blocked. Its group is unknown, so each of the `groups` is tried."""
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
    """Whether one of these fairness keys may run another task. None stands for the tasks without a key."""
    if None in keys:
        return True
    named = {key for key in keys if key is not None}
    gates = key_gates.read(tx, queue_id, named)
    return any(gate.closed_reason(tx.now_us) is None for gate in gates.values())


def _has_unblocked_task(tx: Tx, queue_id: str, priority: int, due_by: int, paused: Collection[int] = ()) -> bool:
    """Searches the whole queue for a starving task. This is slow, so callers first try a likely one in each group."""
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
        if _is_any_key_open(tx, queue_id, {key for (key,) in rows}):
            return True
        (after,) = rows[-1]  # This skips the other tasks of that blocked key.
    return False


def ready_groups(tx: Tx, queue_id: str) -> Iterator[tuple[int, int, int]]:
    """Yields each (lane, handler_ref, tier). It skips through the index, so a backlog adds no cost."""

    def first(condition: str, *params: int) -> Sequence[int] | None:
        return tx.row(
            f"SELECT lane, handler_ref, tier FROM {ready_tasks_sql(tx)} AND {condition}"
            " ORDER BY lane, handler_ref, tier LIMIT 1",
            [queue_id, *params],
        )

    row = first("1 = 1")
    while row is not None:
        lane, handler_ref, tier = row
        yield lane, handler_ref, tier
        row = (
            first("lane = %s AND handler_ref = %s AND tier > %s", lane, handler_ref, tier)
            or first("lane = %s AND handler_ref > %s", lane, handler_ref)
            or first("lane > %s", lane)
        )


def ready_tasks_sql(tx: Tx) -> str:
    return f"orbit_task{tx.dialect.force_index('task_to_claim')} WHERE queue_id = %s AND state = 'READY'"


@dataclass(frozen=True, slots=True)
class QueueWaits:
    due: int
    longest_wait_us: int | None
    is_minimum: bool  # more tasks may be due, and one of them may have waited longer
    retrying: int


class _WaitCounts(NamedTuple):
    tasks: int = 0
    oldest_at: int | None = None


def waits_of_queues(queues: Sequence[Queue]) -> dict[str, QueueWaits]:
    """Returns the due and retrying tasks of several queues, by queue ID, with counts that stop at `COUNTED_MAX`."""
    if not queues:
        return {}
    waits_by_queue, queue_ids = {}, [queue.pk for queue in queues]
    with reading() as tx:
        now_us = tx.now_us
        all_ready = _count_waits(tx, queue_ids, "state = 'READY'")
        all_retrying = _count_waits(tx, queue_ids, _RETRYING)
        all_waking, truncated_applications = _due_but_scheduled(tx, {queue.application_id for queue in queues}, now_us)
        for queue in queues:
            ready = all_ready.get(queue.pk, _WaitCounts())
            waking = all_waking.get(queue.pk, _WaitCounts())
            retrying = all_retrying.get(queue.pk, _WaitCounts())
            times = [at for at in (ready.oldest_at, waking.oldest_at) if at is not None]
            if ready.tasks > COUNTED_MAX:  # The count may not have reached the handler with the oldest task.
                times += longest_waits(tx, queue.pk, now_us).values()
            due = ready.tasks + waking.tasks
            waits_by_queue[queue.pk] = QueueWaits(
                due=min(due, COUNTED_MAX),
                longest_wait_us=max(0, now_us - min(times)) if times else None,
                is_minimum=due > COUNTED_MAX or queue.application_id in truncated_applications,
                retrying=retrying.tasks,
            )
    return waits_by_queue


def count_retrying(queue_ids: Sequence[str]) -> int:
    if not queue_ids:
        return 0
    with reading() as tx:
        return sum(counted.tasks for counted in _count_waits(tx, queue_ids, _RETRYING).values())


def count_text(count: int) -> str:
    return f"{COUNTED_MAX:,}+" if count > COUNTED_MAX else f"{count:,}"


def _count_waits(tx: Tx, queue_ids: Sequence[str], condition: str) -> dict[str, _WaitCounts]:
    """Counts the matching tasks of each queue, up to one more than `COUNTED_MAX`."""
    select = (
        "SELECT queue_id, COUNT(*), MIN(available_at) FROM"
        f" (SELECT queue_id, available_at FROM orbit_task{tx.dialect.force_index('task_to_claim')}"
        f" WHERE queue_id = {{queue}} AND {condition} LIMIT {COUNTED_MAX + 1}) counted GROUP BY queue_id"
    )
    rows = tx.rows(*tx.dialect.for_each(select, ["queue"], [[queue_id] for queue_id in queue_ids]))
    return {queue_id: _WaitCounts(tasks, oldest_at) for queue_id, tasks, oldest_at in rows}


def _due_but_scheduled(
    tx: Tx, application_ids: Collection[str], now_us: int
) -> tuple[dict[str, _WaitCounts], set[str]]:
    """Counts the waking tasks by queue. Also returns the applications that exceeded the limit, and may have more."""
    # `wake_at` is when a sweep must next check a task for any reason, so only some rows are due SCHEDULED tasks.
    due_at = f"CASE WHEN state = 'SCHEDULED' AND available_at <= {now_us} THEN available_at END"
    select = (
        "SELECT application_id, queue_id, COUNT(*) AS seen, COUNT(due_at) AS due, MIN(due_at) FROM"
        f" (SELECT application_id, queue_id, {due_at} AS due_at FROM orbit_task{tx.dialect.force_index('task_to_wake')}"
        f" WHERE application_id = {{application}} AND wake_at <= {now_us}{after_bookmark()}"
        f" ORDER BY wake_at LIMIT {COUNTED_MAX + 1}) waking GROUP BY application_id, queue_id"
    )
    rows = tx.rows(*tx.dialect.for_each(select, ["application"], [[pk] for pk in application_ids]))
    by_queue, rows_read = {}, dict.fromkeys(application_ids, 0)
    for application_id, queue_id, seen, due, oldest_at in rows:
        by_queue[queue_id] = _WaitCounts(due, oldest_at)
        rows_read[application_id] += seen
    return by_queue, {application_id for application_id, seen in rows_read.items() if seen > COUNTED_MAX}
