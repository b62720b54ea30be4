"""Decides when a relay without a backlog begins its next round.

A single entry should be sent at once, but a stream of entries should be sent in batches. So after a round with several
entries, the next begins no sooner than GATHER_SECONDS later. Here, a notification counts as a wake-up.

The relay calls `begin_round`, and after the round either `wait_after_work` or `wait_for_work`.
"""

import threading
import time
from collections.abc import Callable

from orbit_sdk.contract.outbox.wakeups import GATHER_SECONDS, Listener

# The longest pause while the worker has no free slot. It must be short, because it also delays urgent tasks, and tasks
# for other workers.
SATURATED_GATHER_SECONDS = 0.2
# The holder's shorter time between polls, which makes up for the polls that the standbys do not make.
SHARED_POLL_SECONDS = 0.05


class Pacer:
    """Pauses one relay between its rounds.

    `interval` is the usual time between polls, in seconds. The three functions say whether:

    - `is_saturated`: this process's worker has no free slot, so that a task could not start at once anyway.
    - `is_shared`: other instances have relays too.
    - `is_announced`: a wake-up can be expected for every entry.
    """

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
        self._began_at = 0.0  # when the latest round began, by the monotonic clock
        self._follows_work = False  # whether the previous round sent something
        self._was_woken = True  # whether a wake-up announced the current round
        self._was_idle = False  # whether the previous round achieved nothing
        self._has_unannounced_work = False  # whether a poll has ever found work for which no wake-up came

    def begin_round(self) -> None:
        """Note the start of a round, and consume the wake-ups that it answers."""
        self._began_at = time.monotonic()
        self._was_woken |= self._wake_ups.clear()

    def wait_for_work(self, quiet_seconds: float = 0.0) -> None:
        """Pause after a round that achieved nothing, until a wake-up or the next poll.

        `quiet_seconds` is the time in which no stored row becomes due. If new rows are announced, no poll is needed
        during that time.
        """
        # A wake-up that leads to an empty round is useless, except right after a round that sent something. That round
        # may already have taken the announced entry.
        was_woken_in_vain = self._was_woken and not self._follows_work
        self._was_idle, self._follows_work = True, False
        seconds = max(self._interval, quiet_seconds) if self._is_announced() else self._poll_seconds()
        self._was_woken = self._wake_ups.wait(seconds, self._stopping)
        if was_woken_in_vain:  # Further useless wake-ups must not make the relay run rounds without a pause.
            self._stopping.wait(self._left_of(GATHER_SECONDS))

    def wait_after_work(self, *, may_have_more: bool, was_single: bool = False) -> None:
        """Pause after a round that sent something, so that further entries are gathered into one batch.

        If a wake-up announced that round, the pause first waits for the next wake-up. If a poll found the work, its
        writer's wake-ups do not reach this relay, so waiting for one would only delay the following entries.

        `may_have_more` means that more rows may be due already. The pause then lasts at most GATHER_SECONDS.
        """
        was_found_by_poll = self._was_idle and not self._was_woken
        self._has_unannounced_work |= was_found_by_poll
        self._was_idle, self._follows_work = False, True
        expects_wake_up = self._was_woken and not may_have_more
        if expects_wake_up:
            self._was_woken = self._wake_ups.wait(self._poll_seconds(), self._stopping)
        else:
            self._was_woken = False
        if not (was_single and self._was_woken):
            self._stopping.wait(self._left_of(GATHER_SECONDS))
        if self._is_shared():  # Another instance may have a free slot, so this worker's saturation is ignored.
            return
        if not may_have_more:
            self._gather_while_saturated()

    def _gather_while_saturated(self) -> None:
        while True:
            seconds_left = self._left_of(SATURATED_GATHER_SECONDS)
            if not seconds_left or not self._is_saturated():
                return
            if self._stopping.wait(min(seconds_left, GATHER_SECONDS)):
                return

    def _poll_seconds(self) -> float:
        polls_for_standbys = self._has_unannounced_work and self._is_shared()
        return min(self._interval, SHARED_POLL_SECONDS) if polls_for_standbys else self._interval

    def _left_of(self, seconds: float) -> float:
        """Return how much is left of a pause that counts from the round's start and lasts at most `interval`."""
        return max(0.0, self._began_at + min(seconds, self._interval) - time.monotonic())
