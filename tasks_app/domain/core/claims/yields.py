"""Revokes a worker's reservations so that more urgent tasks can run.

The row lock serializes a yield with a concurrent `start`. A yielded task keeps its place, and uses no attempt.
"""

import random
from collections.abc import Sequence

from django.conf import settings

from tasks_app.databases import crash_points
from tasks_app.databases.transactions import Tx, run_transaction
from tasks_app.domain.core.claims.first_read import claimable
from tasks_app.domain.core.claims.values import Candidate, ClaimRequest
from tasks_app.domain.core.ledger.transitions import Ledger
from tasks_app.domain.core.records.rows import TaskRow, lock
from tasks_app.domain.limits import resource_keys
from tasks_app.instants import US_PER_MS
from tasks_app.limits import YIELD_JITTER_RATIO
from tasks_app.observability import telemetry
from tasks_app.rules.attempt_items import AttemptRef
from tasks_app.states import EventType, Lane, TaskState


def yield_reservations(
    request: ClaimRequest, reservations: Sequence[AttemptRef], *, free_urgent_slots: int | None
) -> list[AttemptRef]:
    """Revokes the reservations that yield to what `request` could claim, and returns them.

    `reservations` are in claim order. `free_urgent_slots` is how many more urgent tasks the worker may take, or None if
    it keeps no slots for normal ones.
    """
    if not reservations:
        return []
    yielded = run_transaction(lambda tx: _yield_in(tx, request, reservations, free_urgent_slots))
    crash_points.point("yield.committed")
    return yielded


def _yield_in(
    tx: Tx, request: ClaimRequest, reservations: Sequence[AttemptRef], free_urgent_slots: int | None
) -> list[AttemptRef]:
    candidates, room = claimable(tx, request)  # `room` is how many more tasks each queue allows.
    if not candidates:
        return []
    # No SKIP LOCKED: the lowest priority must go first, and could be the row that is skipped.
    rows = lock(tx, [ref.task_id for ref in reservations])
    unstarted = {
        ref.task_id: ref
        for ref in reservations
        if ref.task_id in rows and rows[ref.task_id].is_held_by(ref, TaskState.RESERVED)
    }
    reserved = [rows[task_id] for task_id in unstarted]
    for row in reserved:
        # A released reservation frees a permit of its queue.
        if row.queue_id in room:
            room[row.queue_id] += 1
    waiting_priorities = _claimable_together(candidates, room)
    chosen = choose(
        reserved, waiting_priorities, min_delta=settings.ORBIT.yield_min_delta, free_urgent_slots=free_urgent_slots
    )
    ledger = Ledger(tx)
    for row in chosen:
        _yield_one(ledger, row)
    ledger.flush()
    tx.after_commit(lambda: telemetry.YIELDS.inc(len(chosen)))
    crash_points.point("yield.before_commit")
    return [unstarted[row.task_id] for row in chosen]


def _yield_one(ledger: Ledger, row: TaskRow) -> None:
    """Makes the task READY in the lane YIELDED, which claims skip until `visible_at`."""
    jitter = random.uniform(1 - YIELD_JITTER_RATIO, 1 + YIELD_JITTER_RATIO)  # noqa: S311
    delay_ms = settings.ORBIT.yield_delay_ms * jitter
    yields = row.yields + 1
    changes = {
        "lane": Lane.YIELDED.value,
        "visible_at": ledger.tx.now_us + round(delay_ms * US_PER_MS),
        "yields": yields,
        "yieldable": yields < settings.ORBIT.max_yields,
    }
    ledger.move(row, TaskState.READY, event=EventType.YIELDED, data={"yields": yields}, changes=changes)


def choose(
    reserved: Sequence[TaskRow], priorities: Sequence[int], *, min_delta: int, free_urgent_slots: int | None
) -> list[TaskRow]:
    """Chooses one reservation for each waiting task whose priority is at least `min_delta` higher.

    The most urgent task replaces the lowest priority, and among equals the newest claim. If the worker keeps slots for
    normal tasks, it may take only `free_urgent_slots` more urgent ones. After that, these replace only urgent ones.
    """
    candidates = sorted((row for row in reserved if row.yieldable), key=lambda row: -row.priority)
    normal = [row for row in candidates if row.priority <= 0]
    urgent = [row for row in candidates if row.priority > 0]
    chosen: list[TaskRow] = []
    for priority in sorted(priorities, reverse=True):
        may_take_normal = priority <= 0 or free_urgent_slots is None or free_urgent_slots > 0
        replaceable = normal if may_take_normal and normal else urgent
        if not replaceable or priority - replaceable[-1].priority < min_delta:
            continue
        if replaceable is normal and priority > 0 and free_urgent_slots is not None:
            free_urgent_slots -= 1
        chosen.append(replaceable.pop())
    return chosen


def _claimable_together(candidates: Sequence[Candidate], room: dict[str, int]) -> list[int]:
    """Returns the priorities of the candidates that could all be reserved, so that one permit causes one yield."""
    permits = resource_keys.wanted_permits([candidate.task_id for candidate in candidates])
    free_by_key = dict(permits.values())
    priorities: list[int] = []
    for candidate in candidates:
        resource_ref, _ = permits.get(candidate.task_id, (None, 0))
        if room[candidate.queue_id] < 1 or (resource_ref is not None and free_by_key[resource_ref] < 1):
            continue
        room[candidate.queue_id] -= 1
        if resource_ref is not None:
            free_by_key[resource_ref] -= 1
        priorities.append(-candidate.tier)  # Under STRICT, the tier is the negated priority.
    return priorities
