"""Decides whether this relay or that of another instance sends the outbox.

Only the holder of the lease polls. Datagrams reach only their own machine, so a standby elsewhere answers a lone one
itself. It leaves a stream of them to the holder.
"""

import math
import threading
import time
from collections import deque

from orbit_sdk.contrib.django.leases import Lease
from orbit_sdk.shared.outbox.wakeups import GATHER_SECONDS, Listener

STREAM_WAKE_UPS = 5  # So many within STREAM_SECONDS are a stream.
STREAM_SECONDS = 1.0
STANDBY_SECONDS = 0.5  # between two reads of the lease


class Turns:
    """Without a lease, it is always this relay's turn."""

    def __init__(self, lease: Lease | None, wake_ups: Listener) -> None:
        self._lease = lease
        self._wake_ups = wake_ups
        self._woken_at = deque([-math.inf] * STREAM_WAKE_UPS, maxlen=STREAM_WAKE_UPS)

    @property
    def is_standby(self) -> bool:
        return self._lease is not None and self._lease.is_standby

    @property
    def is_holder(self) -> bool:
        return self._lease is not None and self._lease.is_held

    @property
    def seconds_until_renewal(self) -> float:
        return math.inf if self._lease is None else self._lease.seconds_until_due

    def is_shared(self) -> bool:
        return self._lease is not None and self._lease.is_shared

    def wait_for_turn(self, stopping: threading.Event) -> bool:
        """Return whether to send in this round. A standby pauses first."""
        lease = self._lease
        if lease is None or not lease.is_standby:
            return True
        seconds = min(STANDBY_SECONDS, lease.seconds_until_due)
        if lease.is_on_this_machine:
            self._wake_ups.close()
            stopping.wait(seconds)
        elif self._wait_for_lone_wake_up(seconds, stopping):
            return True
        if stopping.is_set():
            return False
        lease.refresh(at_once=True)
        return not lease.is_standby

    def end_round(self, *, has_sent: bool) -> None:
        """The lease is renewed after a round, so that no lone entry waits for that."""
        if self._lease is not None:
            if has_sent:
                self._lease.record_success()
            self._lease.refresh()

    def record_failure(self, error: Exception | None = None) -> None:
        self._wake_ups.close()
        if self._lease is not None:
            self._lease.record_failure(error)

    def close(self) -> None:
        self._wake_ups.close()
        if self._lease is not None:
            self._lease.close()

    def _wait_for_lone_wake_up(self, seconds: float, stopping: threading.Event) -> bool:
        ends_at = time.monotonic() + seconds
        while self._wake_ups.wait(ends_at - time.monotonic(), stopping):
            self._wake_ups.clear()
            self._woken_at.append(time.monotonic())
            if time.monotonic() - self._woken_at[0] >= STREAM_SECONDS:
                return True
            stopping.wait(GATHER_SECONDS)
        return False
