"""Decides the size of a worker's reserve, which should have only what the worker will start soon.

A *refill* is the time from one task's finish until the offer of the next. The periods below are extended by the
measured refill, so that a slow server does not look like a slow task.
"""

import math
from collections import deque

from orbit_sdk.contract.limits import CAPACITY_MAX

WINDOW_SECONDS = 0.2  # The finish rate is measured over this period.
FINISHES_MIN = 4  # With fewer in that period, the next finish is too hard to predict.
COVERED_SECONDS = 0.1  # The reserve lasts this long at that rate.
# The reserve is released if a task waits, and none finishes, for this long.
STALL_SECONDS_MAX = 0.07
# Even while tasks keep finishing, it is released once a task has waited for this long.
WAIT_SECONDS_MAX = 0.2
REFILL_SECONDS_MAX = 0.2  # The estimate is capped, so that a slow database does not make a worker hoard tasks.
REVIEW_SECONDS = 0.02
SUSPENSION_SECONDS = 1.0  # The reserve stays empty this long after the offer of a limited task.
TASKS_PER_SLOT_MAX = 6
_AVERAGED_REFILLS = 16
_GROWTH_MIN = 1.25


class Reserve:
    def __init__(self, concurrency: int) -> None:
        self.size = 0
        self.review_at = math.inf  # An empty reserve needs no timer.
        self._size_max = min(TASKS_PER_SLOT_MAX * concurrency, CAPACITY_MAX - concurrency)
        self._finished_at: deque[float] = deque()
        self._refill_seconds = 0.0
        self._suspended_until = -math.inf

    def task_finished(self, now: float, reply_seconds: float) -> None:
        # The claim after a finish takes about as long as the reply.
        self._finished_at.append(now)
        latest_refill_seconds = min(2 * reply_seconds, REFILL_SECONDS_MAX)
        self._refill_seconds += (latest_refill_seconds - self._refill_seconds) / _AVERAGED_REFILLS
        self._review_if_empty(now)

    def task_offered(self, now: float, *, is_limited: bool) -> None:
        """Note an offer. A limited task has a permit that others may wait for, so it must not wait for a slot."""
        if is_limited:
            self._suspended_until = now + SUSPENSION_SECONDS
            self.review_at = now
        self._review_if_empty(now)

    def _review_if_empty(self, now: float) -> None:
        # An empty reserve has no timer, and the worker is awake now anyway.
        if self.size == 0:
            self.review_at = now

    def review(self, now: float, waiting_since: float | None) -> bool:
        """Update `size`, and return whether to release the tasks without a slot. The oldest is `waiting_since`."""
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
        """Ignore a small change: each costs a message, and shrinking makes the server revoke tasks."""
        if target_size > self.size * _GROWTH_MIN or target_size <= self.size // 2:
            self.size = min(target_size, self._size_max)
