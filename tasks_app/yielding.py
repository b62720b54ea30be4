"""Decides which unstarted reservations a worker gives back, and how many urgent tasks it may hold.

Pure functions. Whether a reservation can still be given back is decided later, under the lock of its row.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Reservation:
    """An unstarted reservation of a session. `claimed_order` rises with the moment of the claim.

    `yieldable` protects the reservation of a task that has given way often enough; it does not lower its urgency.
    """

    attempt_id: str
    priority: int
    claimed_order: int
    yieldable: bool
    yields: int


@dataclass(frozen=True, slots=True)
class Yield:
    """The reservation goes back. `yields` and `yieldable` are what its task is to have afterwards."""

    attempt_id: str
    yields: int
    yieldable: bool


def reservations_that_give_way(
    reservations: Iterable[Reservation],
    *,
    urgent_priorities: Sequence[int],
    yield_min_delta: int,
    max_yields: int,
    free_urgent_slots: int | None = None,
) -> tuple[Yield, ...]:
    """What the session gives back so that more urgent tasks find a slot, in the order in which it goes.

    `urgent_priorities` are those of the tasks that this session could claim now if it had a slot in any order. One
    reservation goes for each task that is more urgent than it by `yield_min_delta`: the most urgent task takes the
    place of the lowest priority, and among equals that of the newest claim.

    `free_urgent_slots` is what `normal_reserved_slots` leaves for priorities above 0 (`free_urgent_slots()`; None: no
    such bound). Where none is left, a task above 0 can only take the place of another above 0.
    """
    # Sorted so that the next one to go is at the end.
    candidates = sorted(reservations, key=lambda one: (-one.priority, one.claimed_order))
    normal = [one for one in candidates if one.yieldable and one.priority <= 0]
    urgent = [one for one in candidates if one.yieldable and one.priority > 0]
    giving_way: list[Reservation] = []
    for priority in sorted(urgent_priorities, reverse=True):
        may_take_normal = priority <= 0 or free_urgent_slots is None or free_urgent_slots > 0
        pool = normal if may_take_normal and normal else urgent
        if not pool or priority - pool[-1].priority < yield_min_delta:
            continue
        if pool is normal and priority > 0 and free_urgent_slots is not None:
            free_urgent_slots -= 1
        giving_way.append(pool.pop())
    return tuple(Yield(one.attempt_id, one.yields + 1, yieldable=one.yields + 1 < max_yields) for one in giving_way)


def free_urgent_slots(*, capacity: int, normal_reserved_slots: int, urgent_held: int) -> int:
    """How many tasks above priority 0 the session could still take: they hold at most `capacity -
    normal_reserved_slots` slots. `urgent_held` counts what it holds above 0, started or not."""
    return max(0, max(0, capacity - normal_reserved_slots) - urgent_held)
