"""Decides when a server may stop polling for events.

On PostgreSQL, a process announces its events with a notification, which a *listener* reports here. A server must still
poll in three cases:

- The listener has not shown lately that it works (`trust_for`).
- Events have just arrived (`expect_events`). Their sender skips notifications for a moment, so more may follow.
- A read has found events that nothing had announced (`note_events`).

To *poll* is to read the events at every tick. Otherwise a server reads them only once for each `request_read`. If it
also has had no activity for ACTIVE_SECONDS, it is *quiet*, and its timers wait longer.
"""

import asyncio
import contextlib
from math import inf
from time import monotonic
from typing import Final

from tasks_app.runtime.hints import SILENCE_SECONDS

# How long polling continues after events. It must outlast SILENCE_SECONDS, for which their sender skips notifications,
# and also the time for which reads look back for events that were committed late.
ACTIVE_SECONDS: Final = 2 * SILENCE_SECONDS
DISTRUST_SECONDS: Final = 300.0  # How long polling continues after events that no notification announced.
OWN_SECONDS: Final = 2.5  # Events found this soon after this server has sent a notification may be its own.
LATE_SECONDS: Final = 0.25  # A poll can find an event just before its notification arrives.


class PollPace:
    def __init__(self) -> None:
        self._timers: list[PollTimer] = []
        self._trusted_until = -inf
        self._active_until = -inf  # Until then, the timers keep their normal interval.
        self._expected_until = -inf  # Until then, events may follow without a notification.
        self._announced_at = -inf  # when this server last sent a notification
        self._unannounced_at = -inf  # when a poll last found events that nothing had announced
        self._is_read_due = False

    @property
    def is_quiet(self) -> bool:
        return monotonic() >= self._active_until and not self.must_poll

    @property
    def must_poll(self) -> bool:
        polls_until = max(self._expected_until, self._unannounced_at + DISTRUST_SECONDS)
        now = monotonic()
        return now < polls_until or now >= self._trusted_until

    def request_read(self) -> None:
        self._is_read_due = True

    def take_read(self) -> bool:
        """Returns whether to read the events at this tick, and clears the request for a read."""
        is_due, self._is_read_due = self._is_read_due, False
        return is_due or self.must_poll

    def timer(self) -> PollTimer:
        self._timers.append(PollTimer())
        return self._timers[-1]

    def trust_for(self, seconds: float) -> None:
        """Relies on notifications for that long. When trust begins or ends, one may have been missed."""
        was_trusted = monotonic() < self._trusted_until
        self._trusted_until = monotonic() + seconds
        trust_ends = not seconds
        if trust_ends or not was_trusted:
            self.expect_events()

    def expect_events(self) -> None:
        self._expected_until = monotonic() + ACTIVE_SECONDS
        self.request_read()
        self.note_activity()

    def note_own_notification(self) -> None:
        self._announced_at = monotonic()
        self.note_activity()

    def note_activity(self) -> None:
        """Keeps the timers at their normal interval for a while, without requesting a read."""
        self._active_until = monotonic() + ACTIVE_SECONDS
        for timer in self._timers:
            timer.resume()

    def note_notification(self) -> None:
        # If a poll has only just found unannounced events, this is their notification, so the distrust ends.
        if monotonic() - self._unannounced_at < LATE_SECONDS:
            self._unannounced_at = -inf
        self.expect_events()
        for timer in self._timers:
            timer.hurry()

    def note_events(self) -> None:
        """Records that a read has found events. If no notification announced them, their writer probably sends none."""
        # A notification would have made `must_poll` true.
        if not self.must_poll and monotonic() - self._announced_at > OWN_SECONDS:
            self._unannounced_at = monotonic()
        self.expect_events()


class PollTimer:
    """A pause between ticks that can be cut short."""

    def __init__(self) -> None:
        self._resumed, self._hurried = asyncio.Event(), asyncio.Event()

    async def wait(self, seconds: float, *, quiet_seconds: float | None = None) -> None:
        """Waits for `seconds`, or until `hurry` is called.

        A quiet server passes `quiet_seconds`, and waits that long instead. If `resume` is called meanwhile, the normal
        wait begins at that moment.
        """
        self._resumed.clear()
        needs_normal_wait = True
        if quiet_seconds is not None and not self._hurried.is_set():
            needs_normal_wait = await _is_set_within(self._resumed, quiet_seconds)
        if needs_normal_wait:
            await _is_set_within(self._hurried, seconds)
        self._hurried.clear()

    def resume(self) -> None:
        self._resumed.set()

    def hurry(self) -> None:
        """Ends the current wait, or the next one if the poll is running."""
        self._resumed.set()
        self._hurried.set()


async def _is_set_within(event: asyncio.Event, seconds: float) -> bool:
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await event.wait()
    return event.is_set()
