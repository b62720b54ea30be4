"""Decides when a relay without a backlog begins its next round.

Every pause counts from the beginning of the previous round, so an entry that follows a quiet time is sent at once.
"""

import threading
import time
from collections.abc import Callable

from orbit_sdk.shared.outbox.wakeups import GATHER_SECONDS, Listener

SATURATED_GATHER_SECONDS = 0.2  # also the longest delay for an urgent task, or one that another worker could run
SHARED_POLL_SECONDS = 0.05  # as prompt as the polls of seven instances together


class Pacer:
    """The pauses of one relay. `interval` is the usual time between polls, in seconds."""

    def __init__(
        self,
        wake_ups: Listener,
        stopping: threading.Event,
        interval: float,
        is_saturated: Callable[[], bool],
        is_shared: Callable[[], bool] = lambda: False,
        is_announced: Callable[[], bool] = lambda: False,
    ) -> None:
        self._wake_ups = wake_ups
        self._stopping = stopping
        self._interval = interval
        self._is_saturated = is_saturated
        self._is_shared = is_shared
        self._is_announced = is_announced
        self._began_at = 0.0
        self._follows_work = False  # Then an empty round is expected, and must not delay the next entry.
        self._was_woken = True  # whether a wake-up announced the current round
        self._was_idle = False  # whether the previous round achieved nothing
        self._has_unannounced_work = False  # whether an idle poll has ever found some, as from another machine

    def begin_round(self) -> None:
        self._began_at = time.monotonic()
        self._was_woken |= self._wake_ups.clear()

    def wait_for_work(self, quiet_seconds: float = 0.0) -> None:
        """Pause after a round that achieved nothing. For `quiet_seconds`, only new rows can become due."""
        was_woken_in_vain = self._was_woken and not self._follows_work
        self._was_idle, self._follows_work = True, False
        seconds = max(self._interval, quiet_seconds) if self._is_announced() else self._poll_seconds()
        self._was_woken = self._wake_ups.wait(seconds, self._stopping)
        if was_woken_in_vain:
            self._stopping.wait(self._left_of(GATHER_SECONDS))

    def wait_after_work(self, *, may_have_more: bool) -> None:
        """Pause after a round that sent something. If no wake-up announced that, none will announce what follows."""
        self._has_unannounced_work |= self._was_idle and not self._was_woken
        self._was_idle, self._follows_work = False, True
        expects_wake_up = self._was_woken and not may_have_more
        self._was_woken = expects_wake_up and self._wake_ups.wait(self._poll_seconds(), self._stopping)
        self._stopping.wait(self._left_of(GATHER_SECONDS))
        if self._is_shared():  # Another instance may have a free slot.
            return
        while not may_have_more and (left := self._left_of(SATURATED_GATHER_SECONDS)) and self._is_saturated():
            if self._stopping.wait(min(left, GATHER_SECONDS)):
                return

    def _poll_seconds(self) -> float:
        """Standbys do not poll, so the holder makes up for them if entries depend on polling."""
        is_needed = self._has_unannounced_work and self._is_shared()
        return min(self._interval, SHARED_POLL_SECONDS) if is_needed else self._interval

    def _left_of(self, seconds: float) -> float:
        return max(0.0, self._began_at + min(seconds, self._interval) - time.monotonic())
