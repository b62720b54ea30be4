"""Decides how many tasks a worker holds beyond its slots. Pure code: the caller passes in the time.

A task from the reserve takes over a slot without waiting for a claim. It is also unavailable to other workers, so the
reserve holds only what this worker will start within a few tens of milliseconds, judging by its recent finishes.
"""

import math
from collections import deque

from orbit_sdk.limits import CAPACITY_MAX

WINDOW_SECONDS = 0.2  # The finish rate is measured over this period.
COVERED_SECONDS = 0.045  # The reserve lasts this long at that rate, plus the time that a refill takes.
WAIT_SECONDS_MAX = 0.07  # If a task has waited longer, plus the time of a refill, the whole reserve is released.
REFILL_SECONDS_MAX = 0.03  # A slow database must not make a worker hoard tasks.
REVIEW_SECONDS = 0.02
SUSPENSION_SECONDS = 1.0
TASKS_PER_SLOT_MAX = 6


class Reserve:
    """The size of the reserve on one connection. It is 0 while the worker is idle or runs long tasks."""

    def __init__(self, concurrency: int) -> None:
        self.size = 0
        self.review_at = math.inf  # When `review` is due. An idle worker needs no timer.
        self._size_max = min(TASKS_PER_SLOT_MAX * concurrency, CAPACITY_MAX - concurrency)
        self._finished_at: deque[float] = deque()
        self._refill_seconds = 0.0  # A moving average.
        self._suspended_until = -math.inf

    def task_finished(self, now: float, reply_seconds: float) -> None:
        """Note a committed finish. A refill follows a finish, and its claim takes about as long as that reply."""
        self._finished_at.append(now)
        self._refill_seconds += (min(2 * reply_seconds, REFILL_SECONDS_MAX) - self._refill_seconds) / 8
        self.review_at = min(self.review_at, now + REVIEW_SECONDS)

    def task_offered(self, now: float, *, is_limited: bool) -> None:
        """Note an offer. `is_limited`: it holds a resource key, or counts against a limit that other tasks wait for.

        Such a task must not wait for a slot, so the worker keeps no reserve while it receives them.
        """
        if is_limited:
            self._suspended_until = now + SUSPENSION_SECONDS
        is_urgent = is_limited and self.size > 0
        self.review_at = min(self.review_at, now if is_urgent else now + REVIEW_SECONDS)

    def review(self, now: float, waiting_since: float | None) -> bool:
        """Update `size`, and return whether the tasks that have no slot must be released.

        `waiting_since` is when the oldest of them was offered, or None if there are none.
        """
        is_suspended = now < self._suspended_until
        wait_seconds_max = WAIT_SECONDS_MAX + self._refill_seconds
        must_release = waiting_since is not None and (is_suspended or now - waiting_since > wait_seconds_max)
        if must_release or is_suspended:
            self._finished_at.clear()  # Only new finishes show that slots are becoming free again.
        while self._finished_at and self._finished_at[0] <= now - WINDOW_SECONDS:
            self._finished_at.popleft()
        per_second = len(self._finished_at) / WINDOW_SECONDS
        self._resize(int(per_second * (COVERED_SECONDS + self._refill_seconds)))
        is_idle = not self._finished_at and waiting_since is None
        self.review_at = math.inf if is_idle else now + REVIEW_SECONDS
        return must_release

    def _resize(self, wanted: int) -> None:
        """Ignore small changes: each one costs a message, and a smaller reserve makes the node revoke tasks."""
        if wanted > self.size * 1.25 or wanted <= self.size // 2:
            self.size = min(wanted, self._size_max)
