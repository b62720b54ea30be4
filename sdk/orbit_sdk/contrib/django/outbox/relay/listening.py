"""Waits between a relay's rounds until a new entry is announced, and judges whether announcements are reliable.

Entries that are committed during a sender's silence (see `outbox.wakeups`) go unannounced, so a round that begins
during a silence is always followed by another.

While every entry is announced, the relay can poll less often. But a writer may not notify, for example if it dies after
its commit. If a poll finds such a *missed* entry, the relay polls at the usual rate for DISTRUST_SECONDS.

The relay calls `clear` before each round, `record_new_work` and `subscribe` after it, and then `wait`.
"""

import logging
import math
import selectors
import socket
import threading
import time
from contextlib import suppress
from typing import Any

from django.db import Error as DatabaseError
from django.db import connections

from orbit_sdk.contract import notifications
from orbit_sdk.contract.outbox.wakeups import GATHER_SECONDS
from orbit_sdk.contrib.django.outbox.wakeups import STREAM, WakeUps, channel_of, uses_notifications

_log = logging.getLogger("orbit_sdk.outbox")
DISTRUST_SECONDS = 25 * 3600.0  # more than a day, because a missed entry may come from a daily job
OVERTAKEN_SECONDS = 0.05  # A poll can find an entry between its commit and its notification.


class Announcements(WakeUps):
    """Adds notifications to the wake-ups. Times are those of `time.monotonic()`, and minus infinity means never."""

    def __init__(self, using: str, destination: str) -> None:
        super().__init__(using, destination)
        self._connection = connections[using]
        self._channel = channel_of(destination)
        # A pooled session cannot listen, because the relay returns it to the pool between two polls.
        is_pooled = self._connection.settings_dict["OPTIONS"].get("pool")
        self._may_subscribe = uses_notifications(self._connection) and not is_pooled
        self._session: Any = None  # the driver's connection on which LISTEN was last tried
        self._subscription: notifications.Subscription | None = None
        self._stop_socket: socket.socket | None = None  # becomes readable when the relay must stop
        self._round_began_at = self._silence_ends_at = -math.inf
        # The last two misses. `_receive` takes back the last one if its notification arrives just after the poll.
        self._missed_at = self._previously_missed_at = -math.inf
        self._has_timed_out = False  # whether the last wait ended without an announcement
        self._follows_silence = False  # whether a sender may have skipped a notification during the last wait
        self._has_found_work = False  # whether a round has found new work since the subscription began
        # Whether the relay listens for notifications, but began this round only because a wait timed out. Such a round
        # is probably empty.
        self.is_poll = False

    def are_reliable(self) -> bool:
        """Return whether every new entry can be expected to be announced, so that the relay may poll less often."""
        has_heard = self._subscription is not None and self._subscription.received_at > -math.inf
        has_missed_recently = time.monotonic() < self._missed_at + DISTRUST_SECONDS
        return has_heard and self._has_found_work and not has_missed_recently

    def record_new_work(self) -> None:
        """Note that the current round has found new work. It counts as missed if nothing announced it."""
        if self.is_poll and not self._follows_silence:
            self._previously_missed_at, self._missed_at = self._missed_at, self._round_began_at
        self._has_found_work = True

    def subscribe(self) -> None:
        """Listen for notifications, trying once for each database session. Call it after a round."""
        session = self._connection.connection
        if not self._may_subscribe or session is self._session or not notifications.is_idle(session):
            return
        self._session, self._subscription, self._has_found_work = session, None, False
        try:
            with self._connection.wrap_database_errors:
                self._subscription = notifications.subscribe(session, self._channel)
        except DatabaseError as error:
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
        self._stop_socket, sender = socket.socketpair()
        threading.Thread(target=_send_at_stop, args=(stopping, sender), name="orbit-relay-stop", daemon=True).start()

    def finish(self) -> None:
        """Release what `watch` and `subscribe` have set up, when the relay stops."""
        if self._stop_socket is not None:
            self._stop_socket.close()
        self.unsubscribe()

    def wait(self, seconds: float, stopping: threading.Event) -> bool:
        """Wait up to `seconds`. Return whether an announcement arrived, or a sender's silence may have hidden one."""
        if self._stop_socket is None:  # `watch` was not called, so only wake-ups count.
            return super().wait(seconds, stopping)
        self.listen()  # Take the socket for wake-ups, if no other relay on this machine has it.
        self._has_timed_out = False
        ends_at = time.monotonic() + seconds
        self._follows_silence = self._round_began_at < self._silence_ends_at
        if self._follows_silence:
            ends_at = min(ends_at, self._silence_ends_at, self._round_began_at + GATHER_SECONDS)
        while not self._receive():
            remaining = ends_at - time.monotonic()
            if stopping.is_set() or remaining <= 0:
                self._has_timed_out = True
                return self._follows_silence
            if self._wait_for_datagram(remaining):
                break
        return True

    def _wait_for_datagram(self, seconds: float) -> bool:
        """Return whether a wake-up arrives within `seconds`. A notification or a stop ends the wait early too."""
        with selectors.DefaultSelector() as selector:
            for source in (self._stop_socket, self._socket, self._subscription):  # `_socket` receives the wake-ups.
                if source is not None:
                    selector.register(source, selectors.EVENT_READ)
            return any(key.fileobj is self._socket for key, _ in selector.select(seconds))

    def clear(self) -> bool:
        """Consume the waiting announcements at the start of a round, and return whether there were any."""
        had_wake_up = super().clear()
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
        except self._connection.Database.Error as error:  # type: ignore[attr-defined]
            _log.info("The relay has stopped listening: %s", error)
            self._subscription = None
            return True
        if payloads:
            received_at = self._subscription.received_at
            silence = notifications.STREAM_SECONDS if STREAM in payloads else notifications.LONE_SECONDS
            self._silence_ends_at = max(self._silence_ends_at, received_at + silence)
            was_overtaken_by_poll = received_at < self._missed_at + OVERTAKEN_SECONDS
            if was_overtaken_by_poll:
                self._missed_at = self._previously_missed_at
        return bool(payloads)


def _send_at_stop(stopping: threading.Event, sender: socket.socket) -> None:
    """Write to the socket once `stopping` is set, which interrupts `Announcements.wait`."""
    # In a background job, `stopping` is a subclass of Event that takes a call of `wait` as proof that the job does not
    # hang. This thread waits all the time and would hide a hang of the relay, so it calls the plain method.
    threading.Event.wait(stopping)
    with sender, suppress(OSError):  # The relay may have ended already.
        sender.send(b"\0", getattr(socket, "MSG_NOSIGNAL", 0))
