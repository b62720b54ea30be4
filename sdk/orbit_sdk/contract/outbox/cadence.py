"""Decides whether and when a relay runs its next round. Start with `Cadence`.

Of several instances' relays, only the *holder* of a lease polls and listens for notifications. The others are
*standbys*. Announcements are *reliable* while polls find no entry that they missed. The outbox is *quiet* if no stored
row is about to become due.
"""

import math
import threading
import time
from collections import deque
from collections.abc import Callable
from typing import Protocol

from .listening import Announcements, Pacer
from .relay import RoundResult
from .table import OutboxTable
from .wakeups import BATCHING_SECONDS, Listener

POLL_SECONDS = 0.2  # how often an empty outbox is polled
QUIET_SECONDS = 1.0  # how often the lease's holder polls a quiet outbox, while announcements are reliable
STREAM_WAKE_UPS = 5  # This many wake-ups within STREAM_SECONDS are a stream.
STREAM_SECONDS = 1.0
STANDBY_SECONDS = 0.5  # how often a standby tries to take the lease


class Lease(Protocol):
    """`orbit_sdk.contrib.django.sharing.leases` documents the members."""

    @property
    def is_held(self) -> bool: ...

    @property
    def is_standby(self) -> bool: ...

    @property
    def is_shared(self) -> bool: ...

    @property
    def is_on_this_machine(self) -> bool: ...

    @property
    def seconds_until_due(self) -> float: ...

    def refresh(self, *, at_once: bool = False) -> None: ...

    def record_success(self) -> None: ...

    def record_failure(self, error: Exception | None = None) -> None: ...

    def close(self) -> None: ...


class Cadence:
    """For each round, call `wait_for_turn`, `begin_round`, `end_round` and `pause`. Call `close` at the end.

    `interval` is the usual time between polls, and `is_saturated` says that no slot is free for another task.
    """

    def __init__(
        self,
        table: OutboxTable,
        wake_ups: Announcements,
        lease: Lease | None,
        stopping: threading.Event,
        *,
        batch: int,
        interval: float = POLL_SECONDS,
        is_saturated: Callable[[], bool],
    ) -> None:
        self.turns = Turns(lease, wake_ups)
        self._table = table
        self._wake_ups = wake_ups
        self._stopping = stopping
        self._batch = batch
        self._interval = interval
        self._pacer = Pacer(wake_ups, stopping, interval, is_saturated, self.turns.is_shared, wake_ups.are_reliable)
        self._is_quiet = False
        self._look_ahead_at = 0.0  # Until then, the outbox does not count as quiet.
        if lease is not None:
            # Only a holder waits for notifications, and `stopping` must be able to interrupt that wait.
            wake_ups.watch(stopping)

    def wait_for_turn(self) -> bool:
        return self.turns.wait_for_turn(self._stopping)

    def begin_round(self) -> bool:
        """Return whether the round must read the outbox. It need not if that is quiet."""
        self._pacer.begin_round()
        self._table.refresh_bookmark()
        # `is_poll` is true only if the relay is subscribed to notifications, and its wait timed out.
        self._is_quiet = self._wake_ups.is_poll and not self._has_work_soon()
        return not self._is_quiet

    def _has_work_soon(self) -> bool:
        """No wake-up announces a row that becomes due as time passes, such as a postponed entry or an erasure."""
        if time.monotonic() < self._look_ahead_at:
            return True
        has_work = self._table.may_have_work_within(QUIET_SECONDS)
        if has_work:
            self._look_ahead_at = time.monotonic() + QUIET_SECONDS
        return has_work

    def end_round(self, result: RoundResult, *, has_reached_orbit: bool = True) -> None:
        if has_reached_orbit:
            self.turns.end_round(has_sent=result.sent > 0)
        if result.seen and not result.is_retry:
            self._wake_ups.record_new_work()  # If nothing announced this work, announcements become unreliable.
        if self.turns.is_holder:
            self._wake_ups.subscribe()
        else:
            self._wake_ups.unsubscribe()

    def pause(self, result: RoundResult) -> None:
        made_progress = result.seen > result.later
        is_backlog = made_progress and result.seen >= self._batch
        # A standby pauses in `wait_for_turn` instead. An open cancel is one that Orbit has applied only in part.
        if self.turns.is_standby or is_backlog or result.has_more_to_erase or result.has_open_cancels:
            return
        if made_progress:
            self._pacer.wait_after_work(may_have_more=result.may_have_more)
        elif self._is_quiet:  # It can be polled less often, but the relay must still wake up to renew its lease.
            self._pacer.wait_for_work(min(QUIET_SECONDS, self.turns.seconds_until_renewal + self._interval))
        else:
            self._pacer.wait_for_work()

    def stop_listening(self) -> None:
        """Leave the announcements to another relay, until the next round."""
        self._wake_ups.close()
        self._wake_ups.unsubscribe()

    def close(self) -> None:
        self.turns.close()
        self._wake_ups.finish()


class Turns:
    """Decides whether this relay or that of another instance sends the outbox. A relay without a lease always sends.

    A wake-up cannot reach a holder on another machine. So a standby that receives a lone wake-up sends the outbox
    itself, and leaves only a stream of entries to the holder.

    One relay on each machine has the socket for wake-ups. `wake_ups.close()` leaves it to the others, until the next
    `wait()`.
    """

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
        """Whether another instance holds the lease, or has recently wanted it."""
        return self._lease is not None and self._lease.is_shared

    def wait_for_turn(self, stopping: threading.Event) -> bool:
        """Return whether to do a round now. A standby first waits a while for a wake-up, or for the lease."""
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
        lease.refresh(at_once=True)
        return not lease.is_standby

    def end_round(self, *, has_sent: bool) -> None:
        """Renew the lease. This follows the round, so that it does not delay the round's entries."""
        if self._lease is not None:
            if has_sent:
                self._lease.record_success()
            self._lease.refresh()

    def record_failure(self, error: Exception | None = None) -> None:
        """Let another relay take over the wake-ups and the lease."""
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
            is_stream = time.monotonic() - self._woken_at[0] < STREAM_SECONDS
            if not is_stream:
                return True
            stopping.wait(BATCHING_SECONDS)  # Let a stream's wake-ups gather, instead of waking for each.
        return False
