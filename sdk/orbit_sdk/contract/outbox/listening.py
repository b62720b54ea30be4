"""Decides when a relay's next round begins. `Announcements` receives news of entries, and `Pacer` chooses the pauses.

After a notification, the *sender*, a process that writes entries, skips further ones for a short *silence*. So a
round that begins during a silence is always followed by another.

While every entry is announced, the relay can poll less often. But a sender may not notify, for example if it dies after
its commit. If a poll finds such a *missed* entry, the relay polls at the usual rate for DISTRUST_SECONDS.

An announced entry is sent at once, so batches form from the entries that arrive during a round. A relay pauses to
gather more only while no slot is free. To `Pacer`, a notification is a wake-up too.
"""

import logging
import math
import selectors
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from .. import notifications
from .wakeups import BATCHING_SECONDS, Listener

_log = logging.getLogger("orbit_sdk.outbox")
DISTRUST_SECONDS = 25 * 3600.0  # more than a day, because a missed entry may come from a daily job
OVERTAKEN_SECONDS = 0.05  # A poll can find an entry between its commit and its notification.

# The longest pause while the worker has no free slot. It must be short, because it also delays urgent tasks, and tasks
# for other workers.
SATURATED_BATCHING_SECONDS = 0.2
# The holder's time between polls once it has found unannounced work. It makes up for the standbys, which do not poll.
SHARED_POLL_SECONDS = 0.05
STREAM_POLL_SECONDS = 0.005  # between two polls during the silence of a busy sender on another machine
SLOT_CHECK_SECONDS = 0.005  # how soon a relay that gathers entries notices a free slot
VAIN_ROUNDS_MAX = 3  # After this many wake-ups in a row without work, the next ones are spaced out.


class Announcements(Listener):
    """Adds notifications to the wake-ups of `Listener`. A time of minus infinity means never.

    `listen` takes the machine's socket for wake-ups, and `subscribe` runs PostgreSQL's LISTEN for `channel`, if there
    is one. `connection` is Django's.
    """

    def __init__(self, connection: Any, address: bytes, channel: str | None) -> None:
        super().__init__(address)
        self.listen()
        self._connection = connection
        # A pooled session cannot subscribe, because the relay returns it to the pool between two polls.
        self._channel = None if connection.settings_dict["OPTIONS"].get("pool") else channel
        self._session: Any = None  # the driver's connection on which LISTEN was last tried
        self._subscription: notifications.Subscription | None = None
        self.stop_socket: socket.socket | None = None
        self._round_began_at = self._silence_ends_at = -math.inf
        self._stream_ends_at = self._woken_at = -math.inf  # the end of a long silence; the last datagram
        # The last two misses. `_receive` takes back the last one if its notification arrives just after the poll.
        self._missed_at = self._previously_missed_at = -math.inf
        self._has_timed_out = False
        self._follows_silence = False  # whether a sender may have skipped a notification during the last wait
        self._has_found_work = False  # whether a round has found new work since the subscription began
        # Whether the relay is subscribed, but began this round only because a wait timed out.
        self.is_poll = False

    def are_reliable(self) -> bool:
        """Whether every new entry can be expected to be announced."""
        # The absence of misses proves nothing until there has been new work that could have been missed.
        has_heard = self._subscription is not None and self._subscription.received_at > -math.inf
        has_missed_recently = time.monotonic() < self._missed_at + DISTRUST_SECONDS
        return has_heard and self._has_found_work and not has_missed_recently

    def record_new_work(self) -> None:
        """Count the current round's work as missed if nothing announced it."""
        if self.is_poll and not self._follows_silence:
            self._previously_missed_at, self._missed_at = self._missed_at, self._round_began_at
        self._has_found_work = True

    def subscribe(self) -> None:
        """Try once for each database session. Call it after a round."""
        session = self._connection.connection
        if self._channel is None or session is self._session or not notifications.is_idle(session):
            return
        self._session, self._subscription, self._has_found_work = session, None, False
        try:
            self._subscription = notifications.subscribe(session, self._channel)
        except self._connection.Database.Error as error:
            self._connection.errors_occurred = True  # Django then checks whether it is still usable.
            _log.info("The outbox is only polled, because the relay cannot listen: %s", error)
        if self._subscription is not None:
            # Commits between the round and the subscription went unheard. Treating that time as a silence makes
            # another round follow.
            self._silence_ends_at = time.monotonic()

    def unsubscribe(self) -> None:
        if self._subscription is not None:
            self._session = self._subscription = None
            self._connection.close()  # Unlike UNLISTEN, this cannot hang.

    def watch(self, stopping: threading.Event) -> None:
        """Make `stopping` interrupt `wait`, until `finish` is called. Without this, `wait` ignores notifications."""
        # `wait` blocks on sockets, and cannot also block on an Event. So a thread turns the Event into a socket's data.
        self.stop_socket, sender = socket.socketpair()
        threading.Thread(target=_send_at_stop, args=(stopping, sender), name="orbit-relay-stop", daemon=True).start()

    def finish(self) -> None:
        if self.stop_socket is not None:
            self.stop_socket.close()
        self.unsubscribe()

    def wait(self, seconds: float, stopping: threading.Event) -> bool:
        """Wait up to `seconds`. Return whether an announcement arrived, or a sender's silence may have hidden one."""
        if self.stop_socket is None:
            return super().wait(seconds, stopping)
        self.listen()  # Another relay on this machine may have given up the socket.
        self._has_timed_out = False
        ends_at = time.monotonic() + seconds
        self._follows_silence = self._round_began_at < self._silence_ends_at
        if self._follows_silence:  # New entries are not announced, so poll for them.
            ends_at = min(ends_at, self._silence_ends_at, self._round_began_at + self._poll_seconds_in_silence())
        while not self._receive():
            remaining = ends_at - time.monotonic()
            if stopping.is_set() or remaining <= 0:
                self._has_timed_out = True
                return self._follows_silence
            if self._wait_for_datagram(remaining):
                break
        return True

    def _poll_seconds_in_silence(self) -> float:
        now = time.monotonic()
        is_sender_here = now < self._woken_at + notifications.STREAM_SECONDS  # Its datagrams are never skipped.
        return STREAM_POLL_SECONDS if now < self._stream_ends_at and not is_sender_here else BATCHING_SECONDS

    def _wait_for_datagram(self, seconds: float) -> bool:
        """Return whether a wake-up arrives within `seconds`. A notification or a stop ends the wait early too."""
        with selectors.DefaultSelector() as selector:
            for source in (self.stop_socket, self._socket, self._subscription):
                if source is not None:
                    selector.register(source, selectors.EVENT_READ)
            return any(key.fileobj is self._socket for key, _ in selector.select(seconds))

    def clear(self) -> bool:
        """Consume the waiting announcements at the start of a round, and return whether there were any."""
        had_wake_up = super().clear()
        if had_wake_up:
            self._woken_at = time.monotonic()
        had_notification = self._receive()
        was_woken = had_wake_up or had_notification
        self.is_poll = self._has_timed_out and not was_woken and self._subscription is not None
        self._round_began_at, self._has_timed_out = time.monotonic(), False
        return was_woken

    def _receive(self) -> bool:
        """Return whether there were notifications. A lost connection counts as one, so that a round replaces it."""
        if self._subscription is None:
            return False
        try:
            payloads = self._subscription.receive()
        except self._connection.Database.Error as error:
            _log.info("The relay has stopped listening: %s", error)
            self._subscription = None
            return True
        if payloads:
            received_at = self._subscription.received_at
            # A sender with many commits announces a longer silence, with the payload STREAM.
            if notifications.STREAM in payloads:
                self._stream_ends_at = received_at + notifications.STREAM_SECONDS
            self._silence_ends_at = max(self._stream_ends_at, received_at + notifications.LONE_SECONDS)
            was_overtaken_by_poll = received_at < self._missed_at + OVERTAKEN_SECONDS
            if was_overtaken_by_poll:
                self._missed_at = self._previously_missed_at
        return bool(payloads)


def _send_at_stop(stopping: threading.Event, sender: socket.socket) -> None:
    # In a background job, `stopping` is a subclass of Event that takes a call of `wait` as proof that the job does not
    # hang. This thread waits all the time and would hide a hang of the relay, so it calls the plain method.
    threading.Event.wait(stopping)
    with sender, suppress(OSError):  # The relay may have ended already.
        sender.send(b"\0", getattr(socket, "MSG_NOSIGNAL", 0))


class Pacer:
    """Pauses one relay between its rounds.

    `interval` is the usual time between polls, in seconds. The three functions say whether:

    - `is_saturated`: this process's worker has no free slot, so that a task could not start at once anyway.
    - `is_shared`: other instances have relays too.
    - `is_announced`: a wake-up can be expected for every entry (`Announcements.are_reliable`).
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
        self._began_at = 0.0
        self._vain_rounds = 0  # consecutive rounds that a wake-up began, and that achieved nothing
        self._was_woken = True  # whether a wake-up has arrived for the current round
        self._was_idle = False  # whether the previous round achieved nothing
        # Whether a poll has ever found work. Unlike a miss in `Announcements`, this needs no subscription.
        self._has_unannounced_work = False

    def begin_round(self) -> None:
        self._began_at = time.monotonic()
        self._was_woken |= self._wake_ups.clear()

    def wait_for_work(self, quiet_seconds: float = 0.0) -> None:
        """Pause after a round that achieved nothing, until a wake-up or the next poll.

        `quiet_seconds` is the time in which no stored row becomes due. If new rows are announced, no poll is needed
        during that time.
        """
        # A few are normal, because an earlier round may already have taken the announced entry.
        self._vain_rounds = self._vain_rounds + 1 if self._was_woken else 0
        self._was_idle = True
        seconds = max(self._interval, quiet_seconds) if self._is_announced() else self._poll_seconds()
        self._was_woken = self._wake_ups.wait(seconds, self._stopping)
        # Further useless wake-ups must not make the relay run rounds without a pause.
        if self._vain_rounds > VAIN_ROUNDS_MAX:
            self._stopping.wait(self._left_of(BATCHING_SECONDS))

    def wait_after_work(self, *, may_have_more: bool) -> None:
        """Pause after a round that sent something, unless it `may_have_more`: other rows may be due already.

        If a wake-up announced that round, this waits for the next one. If a poll found the work, its sender's wake-ups
        do not reach this relay, so it polls again soon.
        """
        was_found_by_poll = self._was_idle and not self._was_woken
        self._has_unannounced_work |= was_found_by_poll
        self._was_idle, self._vain_rounds = False, 0
        if may_have_more:
            self._was_woken = False
            return
        seconds = self._poll_seconds() if self._was_woken else self._left_of(BATCHING_SECONDS)
        self._was_woken = self._wake_ups.wait(seconds, self._stopping)
        # Another instance may have a free slot, so this worker's saturation then justifies only a short pause.
        self._gather_while_saturated(BATCHING_SECONDS if self._is_shared() else SATURATED_BATCHING_SECONDS)

    def _gather_while_saturated(self, seconds: float) -> None:
        while (seconds_left := self._left_of(seconds)) and self._is_saturated():
            if self._stopping.wait(min(seconds_left, SLOT_CHECK_SECONDS)):
                return

    def _poll_seconds(self) -> float:
        polls_for_standbys = self._has_unannounced_work and self._is_shared()
        return min(self._interval, SHARED_POLL_SECONDS) if polls_for_standbys else self._interval

    def _left_of(self, seconds: float) -> float:
        """Return what remains of a pause, counted from the round's start."""
        return max(0.0, self._began_at + min(seconds, self._interval) - time.monotonic())
