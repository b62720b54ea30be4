"""Takes unstarted reservations back from a worker so that more urgent tasks can run.

`tasks_app/yielding.py` decides which. What has started is never touched: a concurrent `start` wins or loses the lock on
the row. A yielded task keeps its place in the queue, is claimable again after a short delay, and counts no attempt.
"""

from __future__ import annotations

import random
from collections.abc import Sequence

from django.conf import settings

from tasks_app import faults, telemetry
from tasks_app.attempt_items import Held
from tasks_app.domain.limits import resource_keys
from tasks_app.domain.tasks.claims import Candidate, ClaimOrder, claimable
from tasks_app.domain.tasks.rows import lock
from tasks_app.domain.tasks.transitions import Ledger
from tasks_app.instants import US_PER_MS
from tasks_app.limits import YIELD_JITTER_RATIO
from tasks_app.states import EventType, Lane, TaskState
from tasks_app.transactions import Tx, unit
from tasks_app.yielding import Reservation, reservations_that_give_way


def give_way(order: ClaimOrder, reservations: Sequence[Held], *, free_urgent_slots: int | None) -> list[Held]:
    """Puts back, and returns, the reservations that yield to tasks which the session could claim if it had room.

    `reservations` are in the order of their claims. At most `order.limit` urgent tasks are considered.
    """
    if not reservations:
        return []
    yielded = unit(lambda tx: _give_way_in(tx, order, reservations, free_urgent_slots))
    faults.point("yield.committed")
    return yielded


def _give_way_in(tx: Tx, order: ClaimOrder, reservations: Sequence[Held], free_urgent_slots: int | None) -> list[Held]:
    candidates, room = claimable(tx, order)
    if not candidates:
        return []
    # No SKIP LOCKED: the lowest priority must go first, and could be the row that is skipped.
    rows = lock(tx, [held.task_id for held in reservations])
    unstarted = {
        held.attempt_id: held
        for held in reservations
        if held.task_id in rows and rows[held.task_id].is_held_by(held, TaskState.RESERVED)
    }
    present = []
    for number, held in enumerate(unstarted.values()):
        row = rows[held.task_id]
        present.append(Reservation(held.attempt_id, row.priority, number, row.yieldable, row.yields))
        # A reservation that goes back leaves its place in its own queue, which another task of that queue may take.
        if row.queue_id in room:
            room[row.queue_id] += 1
    ledger = Ledger(tx)
    chosen = reservations_that_give_way(
        present,
        urgent_priorities=_seatable(tx, candidates, room),
        yield_min_delta=settings.ORBIT.yield_min_delta,
        max_yields=settings.ORBIT.max_yields,
        free_urgent_slots=free_urgent_slots,
    )
    for one in chosen:
        delay_ms = settings.ORBIT.yield_delay_ms * random.uniform(1 - YIELD_JITTER_RATIO, 1 + YIELD_JITTER_RATIO)  # noqa: S311
        changes = {"lane": Lane.YIELDED.value, "visible_at": tx.now_us + round(delay_ms * US_PER_MS)}
        changes |= {"yields": one.yields, "yieldable": one.yieldable}
        row = rows[unstarted[one.attempt_id].task_id]
        ledger.move(row, TaskState.READY, event=EventType.YIELDED, data={"yields": one.yields}, changes=changes)
    ledger.flush()
    tx.after_commit(lambda: telemetry.YIELDS.inc(len(chosen)))
    faults.point("yield.before_commit")
    return [unstarted[one.attempt_id] for one in chosen]


def _seatable(tx: Tx, candidates: Sequence[Candidate], room: dict[str, int]) -> list[int]:
    """The priorities of those that could be reserved together, most urgent first.

    Five tasks of a queue that may run one more, or of one resource key, make one reservation give way and not five.
    """
    permits = resource_keys.wanted_permits(tx, [candidate.task_id for candidate in candidates])
    free = dict(permits.values())
    seated: list[int] = []
    for candidate in candidates:
        resource_ref, _ = permits.get(candidate.task_id, (None, 0))
        if room[candidate.queue_id] < 1 or (resource_ref is not None and free[resource_ref] < 1):
            continue
        room[candidate.queue_id] -= 1
        if resource_ref is not None:
            free[resource_ref] -= 1
        seated.append(-candidate.tier)
    return sorted(seated, reverse=True)
