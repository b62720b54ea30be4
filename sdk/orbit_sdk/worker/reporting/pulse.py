"""Sends a worker's beats.

A beat also says when the running attempts will have timed out, so that a supervisor can tell a task that blocks the
loop within its timeout from a process that hangs.
"""

import math
import time
from collections.abc import Callable
from dataclasses import dataclass

BEAT_SECONDS = 1.0


@dataclass(frozen=True)
class Beat:
    is_connected: bool
    running: int
    lease_seconds: float
    timeout_seconds: float  # Until every running attempt has timed out. Infinite if one has no timeout.


class Pulse:
    """Use this only in the connection's event loop."""

    def __init__(self, listener: Callable[[Beat], None]) -> None:
        self._listener = listener
        self._deadlines: dict[str, float] = {}
        # The deadline in the last beat, and when that was sent. At first, a beat is overdue.
        self._reported_deadline = self._reported_at = -math.inf
        self._state = (False, 0, 0.0)  # The first three fields of a beat.

    @property
    def seconds_until_due(self) -> float:
        return self._reported_at + BEAT_SECONDS - time.monotonic()

    def tick(self, *, is_connected: bool, running: int, lease_seconds: float) -> None:
        self._state = (is_connected, running, lease_seconds)
        if self.seconds_until_due <= 0:
            self._report()

    def begin(self, attempt_id: str, timeout_seconds: float) -> None:
        """Call this before the handler starts, which may not let the loop run again."""
        self._deadlines[attempt_id] = time.monotonic() + timeout_seconds
        self._correct_deadline()

    def end(self, attempt_id: str) -> None:
        self._deadlines.pop(attempt_id, None)
        if self._deadlines:  # Without running attempts, the next regular beat corrects the deadline.
            self._correct_deadline()

    def _correct_deadline(self) -> None:
        # With a wrong deadline, the supervisor could kill too early, or spare a hung process.
        deadline = max(self._deadlines.values())
        latest_acceptable = deadline + 2 * BEAT_SECONDS  # the margin that `_report` adds, and one more beat
        if not deadline <= self._reported_deadline <= latest_acceptable:
            self._report()

    def _report(self) -> None:
        now = self._reported_at = time.monotonic()
        # The margin covers the next attempts with the same timeout, so that they need no beat of their own.
        self._reported_deadline = max(self._deadlines.values(), default=now) + BEAT_SECONDS
        self._listener(Beat(*self._state, timeout_seconds=self._reported_deadline - now))
