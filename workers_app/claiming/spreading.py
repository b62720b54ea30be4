"""Limits a claim to its worker's share of a burst (docs/internals/decisions/spreading.md).

A worker that prefetches leaves only the tasks that would wait in its reserve while another worker has a free slot.
Most claims are neither for a burst nor for a reserve, and this module lets them pass without a read.
"""

from bisect import bisect_left
from collections import deque
from collections.abc import Sequence
from math import inf
from typing import Final

from tasks_app.databases.transactions import Tx
from tasks_app.domain.tasks.claims.values import Candidate, Share
from tasks_app.limits import CAPACITY_MAX
from tasks_app.rules.attempt_items import Claimant
from workers_app.claiming.peers import Demand, Peers, Slots

PATIENCE_SECONDS_MAX: Final = 1.0  # How long a task is left to others, unless the scan cycle is shorter.
SUSPENSION_SECONDS: Final = 5.0  # If they do not take it, the worker leaves them nothing for this long.
BACKLOG_SECONDS: Final = 1.0  # If they have no slot for its prefetched tasks, it does not ask again for this long.
RECENT_SECONDS: Final = 1.0
LONG_TASKS_MIN: Final = 4  # A worker that holds this many, and has finished none recently, shares single tasks too.

_Arrival = tuple[str, int]  # A task and when it became available, so that a retry counts as new.


class Spreading:
    """The shares of one connection, whose claims run one at a time. Times are in monotonic seconds."""

    def __init__(self, claimant: Claimant, peers: Peers, patience_seconds: float) -> None:
        self._claimant = claimant
        self._peers = peers
        self._patience_seconds = patience_seconds
        self._ended_at: deque[float] = deque()
        self._left_at: dict[tuple[str, ...], dict[_Arrival, float]] = {}  # by the claim's queues
        self._suspended_until = -inf

    def attempts_ended(self, count: int, now: float) -> None:
        self._ended_at.extend([now] * count)
        self._forget_old_ends(now)

    def for_claim(self, queue_ids: tuple[str, ...], own: Slots, now: float, *, prefetches: bool = False) -> Share:
        """Returns the `ClaimRequest.share` of one claim. That function runs in the claim's thread."""
        self._forget_old_ends(now)
        ended = len(self._ended_at)

        def share(tx: Tx, candidates: Sequence[Candidate]) -> int:
            arrivals = [(one.task_id, one.available_at) for one in candidates]
            earlier = self._left_at.pop(queue_ids, {})
            waits = [now - earlier[arrival] for arrival in arrivals if arrival in earlier]
            if waits and max(waits) >= self._patience_seconds:
                self._suspended_until = now + SUSPENSION_SECONDS
            may_leave = len(candidates) > own.free if prefetches else waits or _is_burst(candidates, own.owned, ended)
            if now < self._suspended_until or not may_leave:
                return len(candidates)
            demand = self._peers.demand(tx, self._claimant, {one.queue_id for one in candidates})
            rule = prefetch_share if prefetches else even_share
            count = len(candidates) if demand is None else min(len(candidates), rule(own, demand))
            if count < len(candidates):
                self._left_at[queue_ids] = {arrival: earlier.get(arrival, now) for arrival in arrivals}
            elif prefetches:
                self._suspended_until = now + BACKLOG_SECONDS
            return count

        return share

    def _forget_old_ends(self, now: float) -> None:
        while self._ended_at and self._ended_at[0] <= now - RECENT_SECONDS:
            self._ended_at.popleft()


def _is_burst(candidates: Sequence[Candidate], owned: int, ended: int) -> bool:
    """Whether tasks arrive faster than the worker finishes them. It has `ended` so many recently."""
    if len(candidates) <= ended:
        return False
    return len(candidates) > 1 or (owned >= LONG_TASKS_MIN and not candidates[0].is_urgent)


def even_share(own: Slots, demand: Demand) -> int:
    """Returns how many of the waiting tasks a worker gets, if each goes to a worker that holds the fewest."""

    def room_below(level: int) -> int:
        return sum(max(0, min(level, one.total) - one.owned) for one in (own, *demand.peers))

    level = bisect_left(range(own.total), demand.waiting, key=room_below)
    return max(0, level - own.owned)


def prefetch_share(own: Slots, demand: Demand) -> int:
    """Returns how many of the waiting tasks a worker gets, if every free slot is filled before its reserve."""
    free_elsewhere = sum(peer.free for peer in demand.peers)
    is_backlog = demand.waiting >= own.total + free_elsewhere
    return CAPACITY_MAX if is_backlog else max(own.free, demand.waiting - free_elsewhere)
