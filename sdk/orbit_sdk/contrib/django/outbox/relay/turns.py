"""Decides which of several copies' relays sends what is due.

A lone entry is sent by the relay that finds it, because asking for a turn would delay it. A relay that finds a stream
or a backlog takes the lease and marks it as busy. The others then stop polling, and the holder polls for them.
"""

import math
import threading
import time
from collections import deque

from orbit_sdk.contrib.django.leases import Lease
from orbit_sdk.shared.outbox.wakeups import GATHER_SECONDS, Listener

STREAM_ENTRIES = 5  # So many within STREAM_SECONDS are a stream.
STREAM_SECONDS = 1.0
BUSY_POLL_SECONDS = 0.05
HANDOVER_SECONDS = 0.5  # within which the standbys notice that a stream has ended


class Turns:
    """Without a lease, it is always this relay's turn."""

    def __init__(self, lease: Lease | None, wake_ups: Listener) -> None:
        self._lease = lease
        self._wake_ups = wake_ups
        self._arrivals = deque([-math.inf] * STREAM_ENTRIES, maxlen=STREAM_ENTRIES)
        self._busy_at = -math.inf
        self._has_lone_wake_up = False
        self.was_woken = False  # whether a wake-up announced the current round

    @property
    def is_standby(self) -> bool:
        return self._lease is not None and self._lease.is_standby

    @property
    def only_polls(self) -> bool:
        return self.is_standby and not self._wake_ups.is_listening

    @property
    def is_shared(self) -> bool:
        return self._lease is not None and self._lease.is_shared

    @property
    def is_excluded(self) -> bool:
        """Whether another relay is sending a stream."""
        return self._lease is not None and self._lease.is_standby and self._lease.is_busy

    @property
    def may_poll(self) -> bool:
        return not self.is_excluded or self._has_lone_wake_up

    @property
    def poll_seconds_max(self) -> float:
        return BUSY_POLL_SECONDS if time.monotonic() - self._busy_at < HANDOVER_SECONDS else math.inf

    def may_send(self, entries: int) -> bool:
        """Call this when a poll has found work."""
        lease = self._lease
        if lease is None:
            return True
        if self.is_excluded:
            return entries < STREAM_ENTRIES
        self._arrivals.extend([time.monotonic()] * entries)
        if self._has_stream() or not self.was_woken:
            lease.refresh(at_once=lease.is_shared and not lease.is_busy, is_busy=self._has_stream())
        return not self.is_excluded

    def end_round(self, *, has_sent: bool) -> None:
        """The lease is renewed after a round, so that no lone entry waits for that."""
        if (lease := self._lease) is None:
            return
        if has_sent:
            lease.record_success()
        lease.refresh(at_once=self.is_excluded, is_busy=self._has_stream())
        if lease.is_held and lease.is_busy and lease.is_shared:
            self._busy_at = time.monotonic()

    def record_failure(self, error: Exception | None = None) -> None:
        self._wake_ups.close()
        if self._lease is not None:
            self._lease.record_failure(error)

    def stand_by(self, seconds: float, stopping: threading.Event) -> None:
        """Pause while another relay sends a stream. A lone wake-up, which cannot reach that relay, ends the pause."""
        self._has_lone_wake_up = False
        if self._lease is not None and self._lease.is_on_this_machine:
            self._wake_ups.close()
            stopping.wait(seconds)
            return
        ends_at = time.monotonic() + seconds
        while self._wake_ups.wait(ends_at - time.monotonic(), stopping):
            self._arrivals.append(time.monotonic())
            if not self._has_stream():
                self._has_lone_wake_up = True
                return
            stopping.wait(GATHER_SECONDS)

    def close(self) -> None:
        self._wake_ups.close()
        if self._lease is not None:
            self._lease.close()

    def _has_stream(self) -> bool:
        return time.monotonic() - self._arrivals[0] < STREAM_SECONDS
