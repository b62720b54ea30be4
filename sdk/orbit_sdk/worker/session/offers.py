"""Assigns each offer to a slot or to the reserve, or releases it, and decides the reserve's size.

A started offer runs as soon as a slot is free. Any other is started in the `finish` that frees its slot, if that is
still unsent, so that the server commits both together. Otherwise it gets a `start` of its own.

The reserve should have only what the worker will start soon. A *refill* is the time from one task's finish until the
offer of the next. The periods below are extended by the measured refill, so that a slow server does not look like a
slow task.
"""

import math
from collections import deque
from collections.abc import Callable, Iterable

from orbit_sdk.contract.limits import CAPACITY_MAX
from orbit_sdk.worker.session.attempts import Attempt, Phase
from orbit_sdk.worker.session.lease_clock import LeaseClock
from orbit_sdk.worker.session.outgoing import Outgoing
from orbit_sdk.worker.session.slots import Slots

WINDOW_SECONDS = 0.2  # The finish rate is measured over this period.
FINISHES_MIN = 4  # With fewer in that period, the next finish is too hard to predict.
COVERED_SECONDS = 0.1  # The reserve lasts this long at that rate.
# The reserve is released if a task waits, and none finishes, for this long.
STALL_SECONDS_MAX = 0.07
# Even while tasks keep finishing, it is released once a task has waited for this long.
WAIT_SECONDS_MAX = 0.2
REFILL_SECONDS_MAX = 0.2  # The estimate is capped, so that a slow database does not make a worker hoard tasks.
REVIEW_SECONDS = 0.02  # between two reviews of the reserve's size
SUSPENSION_SECONDS = 1.0  # The reserve stays empty this long after the offer of a limited task.
TASKS_PER_SLOT_MAX = 6  # in the reserve
_AVERAGED_REFILLS = 16  # the span of the moving average
_GROWTH_MIN = 1.25  # The reserve grows only by more than this factor.


class Offers:
    def __init__(
        self, slots: Slots, outgoing: Outgoing, leases: LeaseClock, run: Callable[[Attempt, float], None]
    ) -> None:
        self._slots = slots
        self._outgoing = outgoing
        self._leases = leases
        self._run = run
        self.reserve: Reserve | None = None
        # The attempts that have snoozed with a hold, which the server may not have committed yet.
        self._holding: list[Attempt] = []

    @property
    def reserve_size(self) -> int:
        return 0 if self.reserve is None else self.reserve.size

    @property
    def review_at(self) -> float:
        return math.inf if self.reserve is None else self.reserve.review_at

    def fill_slots(self, now: float) -> None:
        slots = self._slots
        if slots.next_offer() is None:
            return
        unsent_finishes = self._outgoing.next_finishes()
        predecessors = (attempt for attempt in unsent_finishes if slots.can_hand_over(attempt))
        while (offer := slots.next_offer()) is not None:
            if offer.phase is Phase.STARTED_AHEAD:  # a started offer, which needs no `start`
                slots.take_offer()
                self._run(offer, now)
                continue
            predecessor = next(predecessors, None)
            if predecessor is not None:
                slots.hand_over(predecessor, self._begin_start(now))
            elif slots.has_settled_slot:
                self._outgoing.starts.append(self._begin_start(now))
            else:
                return

    def _begin_start(self, now: float) -> Attempt:
        attempt = self._slots.take_offer()
        self._slots.start_requested(attempt)
        self._leases.begin(attempt, now)
        attempt.lease_ends_at = self._leases.end_if_requested_at(attempt, now)
        return attempt

    def review_reserve(self, now: float) -> None:
        if self.reserve is None or now < self.reserve.review_at:
            return
        waiting = self._slots.offers_without_slot()
        must_release = self.reserve.review(now, waiting_since=waiting[0].offered_at if waiting else None)
        if must_release:
            self.release(waiting)

    def release(self, offers: Iterable[Attempt]) -> None:
        # A started offer has a lease, so it stays in `slots` until the server replies.
        for attempt in offers:
            if attempt.phase is Phase.STARTED_AHEAD:
                attempt.phase = Phase.RELEASING
            else:
                self._slots.remove(attempt)
            self._outgoing.releases.append(attempt)

    def hold_queue_of(self, attempt: Attempt) -> None:
        """Release the offers that may be affected by the hold for which `attempt` has asked.

        Offers do not name their fairness key, so even a key's hold releases all offers of the queue.
        """
        self._holding.append(attempt)
        self.release([offer for offer in self._slots.offers() if self.is_held(offer)])

    def is_held(self, offer: Attempt) -> bool:
        """Whether the server made this offer without knowing of a hold that may apply to it."""
        if not self._holding:
            return False
        # Once a `finish` is acknowledged, its attempt leaves the slots, and the server applies the hold.
        self._holding = [attempt for attempt in self._holding if attempt.attempt_id in self._slots]
        return any(attempt.task["queue_id"] == offer.task["queue_id"] for attempt in self._holding)

    def release_started(self) -> None:
        """Release the waiting offers that the server has started. Only the worker knows that they have not run."""
        self.release([attempt for attempt in self._slots if attempt.phase is Phase.STARTED_AHEAD])

    def drop_all(self) -> None:
        """Give up all offers. The `drain` or `resize` that follows makes the server release the unstarted ones."""
        self.release_started()
        for attempt in self._slots.offers():
            self._slots.remove(attempt)


class Reserve:
    def __init__(self, concurrency: int) -> None:
        self.size = 0
        self.review_at = math.inf
        self._size_max = min(TASKS_PER_SLOT_MAX * concurrency, CAPACITY_MAX - concurrency)
        self._finished_at: deque[float] = deque()
        self._refill_seconds = 0.0
        self._suspended_until = -math.inf

    def task_finished(self, now: float, reply_seconds: float) -> None:
        # A refill is about two round trips: the finish, and the claim after it.
        self._finished_at.append(now)
        latest_refill_seconds = min(2 * reply_seconds, REFILL_SECONDS_MAX)
        self._refill_seconds += (latest_refill_seconds - self._refill_seconds) / _AVERAGED_REFILLS
        self._review_if_empty(now)

    def task_offered(self, now: float, *, is_limited: bool) -> None:
        """Note an offer, and suspend the reserve if its task is limited.

        A *limited* task counts against a limit, so it would hold up others while it waits for a slot.
        """
        if is_limited:
            self._suspended_until = now + SUSPENSION_SECONDS
            self.review_at = now
        self._review_if_empty(now)

    def _review_if_empty(self, now: float) -> None:
        # An empty reserve has no timer, and the worker is awake now anyway.
        if self.size == 0:
            self.review_at = now

    def review(self, now: float, waiting_since: float | None) -> bool:
        """Update `size`, and return whether to release the tasks that have no slot.

        `waiting_since` is when the oldest of them was offered, or None if there is none.
        """
        is_suspended = now < self._suspended_until
        must_release = waiting_since is not None and (is_suspended or now > self._release_at(waiting_since))
        if must_release or is_suspended:
            self._finished_at.clear()  # Only new finishes show that slots are becoming free again.
        window_seconds = WINDOW_SECONDS + 2 * self._refill_seconds
        while self._finished_at and self._finished_at[0] <= now - window_seconds:
            self._finished_at.popleft()
        finishes = len(self._finished_at)
        per_second = finishes / window_seconds if finishes >= FINISHES_MIN else 0
        self._resize(int(per_second * (COVERED_SECONDS + self._refill_seconds)))
        is_empty = self.size == 0 and waiting_since is None
        self.review_at = math.inf if is_empty else now + REVIEW_SECONDS
        return must_release

    def _release_at(self, waiting_since: float) -> float:
        stalled_since = max(waiting_since, self._finished_at[-1]) if self._finished_at else waiting_since
        stalled_at = stalled_since + STALL_SECONDS_MAX + self._refill_seconds
        overdue_at = waiting_since + WAIT_SECONDS_MAX + 2 * self._refill_seconds
        return min(stalled_at, overdue_at)

    def _resize(self, target_size: int) -> None:
        """Set `size`, unless the change is small: each costs a message, and shrinking makes the server revoke tasks."""
        if target_size > self.size * _GROWTH_MIN or target_size <= self.size // 2:
            self.size = min(target_size, self._size_max)
