"""Estimates when leases end by the worker's clock. An estimate is never later than the real end."""

import math
import time

from orbit_sdk.encoding.text_forms import parse_instant
from orbit_sdk.worker.session.attempts import Attempt

FINISH_GRACE_SECONDS = 5.0  # A lease ends at most this long after its attempt's timeout.
# A handler that still runs this long after its `hard_deadline` is killed, or its slot is given to another attempt.
OVERDUE_SECONDS = 1.0

if hasattr(time, "CLOCK_BOOTTIME"):  # On Linux, time.monotonic() stops while the machine is suspended.

    def elapsed() -> float:
        """Return the seconds on a monotonic clock that all processes on the machine share."""
        return time.clock_gettime(time.CLOCK_BOOTTIME)

else:
    elapsed = time.monotonic


class LeaseClock:
    def __init__(self) -> None:
        self.lease_seconds = 30.0
        self._server_offset = math.inf  # An upper bound on the server's clock minus the worker's.

    def synchronize(self, server_time: str, requested_at: float) -> None:
        # The server read its clock after `requested_at`.
        self._server_offset = parse_instant(server_time).timestamp() - requested_at

    def server_time(self, now: float) -> float:
        return now + self._server_offset

    def begin(self, attempt: Attempt, now: float) -> None:
        timeout_ms = attempt.task.get("attempt_timeout_ms")
        if timeout_ms is not None:
            attempt.hard_deadline = now + timeout_ms / 1000 + FINISH_GRACE_SECONDS
        deadline = attempt.task.get("deadline_at")
        if deadline is not None:
            attempt.expires_at = parse_instant(deadline).timestamp() - self._server_offset
        attempt.lease_seconds = self.lease_seconds
        attempt.renew_at = now + self.lease_seconds / 3  # This leaves time for another try if a renewal fails.

    def time_limit(self, attempt: Attempt) -> float:
        """Return when the attempt times out or its task expires, whichever is first."""
        return min(attempt.expires_at, attempt.hard_deadline - FINISH_GRACE_SECONDS)

    def end_if_requested_at(self, attempt: Attempt, sent_at: float) -> float:
        return min(sent_at + self.lease_seconds, attempt.hard_deadline)

    def end_if_offered(self, attempt: Attempt, lease_until: str) -> float:
        return min(parse_instant(lease_until).timestamp() - self._server_offset, attempt.hard_deadline)
