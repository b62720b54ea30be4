"""Decides whether this relay or that of another instance sends the outbox.

A wake-up cannot reach a holder on another machine. So a standby that receives a lone wake-up sends the outbox itself.
It leaves a stream of entries to the holder.

One relay on each machine has the socket for wake-ups. `Listener.close` leaves the socket to the others, until the next
`Listener.wait`.
"""

import math
import threading
import time
from collections import deque

from orbit_sdk.contract.outbox.wakeups import GATHER_SECONDS, Listener
from orbit_sdk.contrib.django.sharing.leases import Lease

STREAM_WAKE_UPS = 5  # This many wake-ups within STREAM_SECONDS are a stream.
STREAM_SECONDS = 1.0
STANDBY_SECONDS = 0.5  # between two reads of the lease


class Turns:
    """Tells a relay when to send, and maintains its lease. A relay without a lease always sends."""

    def __init__(self, lease: Lease | None, wake_ups: Listener) -> None:
        self._lease = lease
        self._wake_ups = wake_ups
        # The latest wake-ups are a stream if even the oldest is recent.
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
        """Return whether the relays of several processes want the lease."""
        return self._lease is not None and self._lease.is_shared

    def wait_for_turn(self, stopping: threading.Event) -> bool:
        """Return whether to send in this round. A standby pauses first."""
        lease = self._lease
        if lease is None or not lease.is_standby:
            return True
        seconds = min(STANDBY_SECONDS, lease.seconds_until_due)
        if lease.is_on_this_machine:  # The holder runs here too, and should receive this machine's wake-ups.
            self._wake_ups.close()
            stopping.wait(seconds)
        elif self._wait_for_lone_wake_up(seconds, stopping):
            return True
        if stopping.is_set():
            return False
        lease.refresh(at_once=True)  # This takes the lease if it is free or has expired.
        return not lease.is_standby

    def end_round(self, *, has_sent: bool) -> None:
        """Renew the lease if that is due. Renewing after the round keeps that statement from delaying an entry."""
        if self._lease is not None:
            if has_sent:
                self._lease.record_success()
            self._lease.refresh()

    def record_failure(self, error: Exception | None = None) -> None:
        """Stop receiving wake-ups, and let another relay take the lease, because this one's round has failed."""
        self._wake_ups.close()
        if self._lease is not None:
            self._lease.record_failure(error)

    def close(self) -> None:
        self._wake_ups.close()
        if self._lease is not None:
            self._lease.close()

    def _wait_for_lone_wake_up(self, seconds: float, stopping: threading.Event) -> bool:
        """Wait up to `seconds`, and return whether a wake-up arrived that is not part of a stream."""
        ends_at = time.monotonic() + seconds
        while self._wake_ups.wait(ends_at - time.monotonic(), stopping):
            self._wake_ups.clear()
            self._woken_at.append(time.monotonic())
            is_stream = time.monotonic() - self._woken_at[0] < STREAM_SECONDS
            if not is_stream:
                return True
            stopping.wait(GATHER_SECONDS)  # Without a pause, each wake-up of the stream would cost a pass of this loop.
        return False
