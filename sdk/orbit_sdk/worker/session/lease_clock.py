"""Estimates by the worker's own clock when leases end: never later than they really do."""

import math
import time
from collections.abc import Mapping
from typing import Any

from orbit_sdk.encoding.instants import parse_instant
from orbit_sdk.worker.session.attempts import Attempt

FINISH_GRACE_SECONDS = 5.0  # no lease reaches further than an attempt's time-out and this

if hasattr(time, "CLOCK_BOOTTIME"):  # Linux, where time.monotonic() stands still while the machine is suspended

    def elapsed() -> float:
        """The clock by which a worker counts leases: never set, and the same for all processes of the machine."""
        return time.clock_gettime(time.CLOCK_BOOTTIME)

else:
    elapsed = time.monotonic


class LeaseClock:
    """Leases are counted from when they were asked for, not from when the answer came."""

    def __init__(self) -> None:
        self.lease_seconds = 30.0
        self._server_ahead = math.inf  # the server's clock is ahead of this one by no more than this

    def read(self, message: Mapping[str, Any], asked_at: float) -> None:
        """The server read its clock after it was asked, so it cannot be further ahead than this."""
        self._server_ahead = parse_instant(message["server_time"]).timestamp() - asked_at

    def server_time(self, now: float) -> float:
        """What the server's clock says at `now`, in seconds since the epoch."""
        return now + self._server_ahead

    def begin(self, attempt: Attempt, now: float) -> None:
        """Set the latest possible end of the attempt's leases, and the time of its first renewal."""
        if (timeout_ms := attempt.task.get("attempt_timeout_ms")) is not None:
            attempt.ends_at_latest = now + timeout_ms / 1000 + FINISH_GRACE_SECONDS
        attempt.renew_at = now + self.lease_seconds / 3

    def end_if_asked_at(self, attempt: Attempt, sent_at: float) -> float:
        """The end of a lease that was requested at `sent_at`."""
        return min(sent_at + self.lease_seconds, attempt.ends_at_latest)

    def end_if_offered(self, attempt: Attempt, lease_until: str) -> float:
        """The end of a lease that came with the offer, converted from the server's clock."""
        return min(parse_instant(lease_until).timestamp() - self._server_ahead, attempt.ends_at_latest)
