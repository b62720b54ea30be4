"""Runs the relay in a project's process: it repeats the rounds of `orbit_sdk.contract.outbox.relay`, with pauses.

On PostgreSQL, a *bookmark* lets a round skip the dead rows that an old snapshot keeps. In a `RoundResult`, `seen`
counts the rows that were tried, and `later` those that must be tried again. `is_retry` means that none was new.

An *announcement* is a wake-up or a PostgreSQL notification, and `wake_ups` in `Relay` receives both. They are
*reliable* while polls find no entry that they missed. The outbox is *quiet* if no stored row is about to become due.
"""

import logging
import math
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from datetime import datetime, timedelta

from django.db import Error as DatabaseError
from django.db import ProgrammingError, close_old_connections, connections

from orbit_sdk.client.blocking import OrbitClient
from orbit_sdk.contract.barriers import OutboxBarriers
from orbit_sdk.contract.limits import BATCH_ITEMS_MAX
from orbit_sdk.contract.outbox import statements
from orbit_sdk.contract.outbox.clock import process_now_us
from orbit_sdk.contract.outbox.erasures import erase_ended
from orbit_sdk.contract.outbox.pruning import PRUNE_ENTRIES, Pruner
from orbit_sdk.contract.outbox.relay import RoundResult as RoundResult
from orbit_sdk.contract.outbox.relay import Rounds
from orbit_sdk.contract.outbox.table import OutboxTable
from orbit_sdk.contract.outbox.wakeups import BATCHING_SECONDS, Listener
from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.contrib.django.outbox import clock
from orbit_sdk.contrib.django.outbox.entries import database, retry_all
from orbit_sdk.contrib.django.relay.listening import Announcements, Pacer
from orbit_sdk.contrib.django.relay.remote import RemoteOrbit
from orbit_sdk.contrib.django.sharing.destinations import destination_of
from orbit_sdk.contrib.django.sharing.leases import SharedJobLease
from orbit_sdk.contrib.django.sharing.pooling import release_pooled_connections
from orbit_sdk.errors import ConfigError, InvalidRequest, OrbitError
from orbit_sdk.worker.databases.guard import guard_connections, own_statements
from orbit_sdk.worker.internals.django import can_delete_in_sql

_log = logging.getLogger("orbit_sdk.outbox")
POLL_SECONDS = 0.2  # how often an empty outbox is polled
QUIET_SECONDS = 1.0  # how often the lease's holder polls a quiet outbox, while announcements are reliable
FAILURE_SECONDS = 2.0  # the pause after a database error, or after Orbit rejected the relay's credential
OUTAGE_SECONDS = 1.0  # the pause after a round in which Orbit could not be reached
STANDBY_CHECK_SECONDS = 10.0  # how often a standby checks that it could take over
BOOKMARK_SECONDS = 1.0  # how often the bookmark is refreshed

STREAM_WAKE_UPS = 5  # This many wake-ups within STREAM_SECONDS are a stream.
STREAM_SECONDS = 1.0
STANDBY_SECONDS = 0.5  # how often a standby tries to take the lease


class ProjectTable(OutboxTable):
    def __init__(self, using: str, destination: str) -> None:
        super().__init__(lambda: connections[using], destination)
        self._using = using
        self._refresh_at = 0.0

    def now_us(self) -> int:
        return process_now_us() if clock.now_us_sql(self._using) is None else super().now_us()

    def refresh_bookmark(self) -> None:
        if time.monotonic() < self._refresh_at or self.connection.vendor != "postgresql":
            return
        try:
            self.bookmarks.refresh()
            self._refresh_at = time.monotonic() + BOOKMARK_SECONDS
        except ProgrammingError as error:  # An administrator can revoke access to the list of sessions.
            _log.warning("Old snapshots will slow the outbox, because they cannot be detected: %s", error)
            self._refresh_at = math.inf

    def delete(self, ids: Sequence[int]) -> int:
        # Only MySQL needs plain SQL, for its index hint. Even there the ORM must delete if the project has foreign keys
        # to the entries, or receivers of their deletion.
        entries = OutboxEntry.objects.using(self._using).filter(id__in=ids)
        if self.connection.vendor == "mysql" and can_delete_in_sql(entries, self._using):
            return super().delete(ids)
        statements.delete_tags_and_places(self.connection, ids)
        return entries.delete()[0]


class Relay:
    """Sends the entries of one database to one namespace.

    `using` defaults to the database that the routers write the outbox to. `backend` is the alias in TASKS that `client`
    belongs to, by default the main one. `before_round` can raise OrbitError to keep a batch from being sent.
    """

    def __init__(
        self,
        client: OrbitClient,
        *,
        using: str | None = None,
        batch: int = BATCH_ITEMS_MAX,
        backend: str | None = None,
        before_round: Callable[[], None] = lambda: None,
    ) -> None:
        if not 1 <= batch <= BATCH_ITEMS_MAX:
            raise InvalidRequest("batch", f"must be 1 to {BATCH_ITEMS_MAX}")
        self._entries = OutboxEntry.objects.using(using or database())
        self._destination = destination_of(backend)
        self._own_entries = self._entries.filter(destination=self._destination)
        self._table = ProjectTable(self._entries.db, self._destination)
        self._barriers = OutboxBarriers(lambda: self._table.connection, DatabaseError)
        self._orbit = RemoteOrbit(client)
        self._rounds = Rounds(self._table, self._orbit, batch)
        self._pruner = Pruner(self._table, self._orbit.release)
        self._batch = batch
        self._before_round = before_round  # Orbit's commands pass a check that the database is not a copy.
        self._look_ahead_at = 0.0  # Until then, `_is_quiet` assumes that there is work.
        self._standby_check_at = 0.0

    def run(
        self,
        stopping: threading.Event,
        *,
        interval: float = POLL_SECONDS,
        kept: timedelta | None = None,
        report: Callable[[RoundResult | OrbitError], None] = lambda outcome: None,
        is_saturated: Callable[[], bool] = lambda: False,
        _lease: SharedJobLease | None = None,
    ) -> None:
        """Send what is due until `stopping` is set, and delete sent entries that are older than `kept`.

        Without `kept`, entries are deleted according to the server's retention.
        An empty outbox is polled every `interval` seconds, and when a process on this machine commits an entry.
        Errors are logged, and the batch is retried. `report` receives each result, or Orbit's refusal of the relay.
        It receives nothing for a round in which Orbit could not be reached.
        While `is_saturated()` says that no slot is free, a stream of entries is gathered into larger batches.
        With `_lease`, the relay takes turns with those of other instances (see `relay.py`).
        """
        guard_connections()
        wake_ups = Announcements(self._entries.db, self._destination)
        with ExitStack() as cleanup, closing(Turns(_lease, wake_ups)) as turns:
            cleanup.callback(wake_ups.finish)  # This ends the notifications, and `Turns` closes the wake-ups.
            if _lease is not None:
                # Only a holder waits for notifications, and `stopping` must be able to interrupt that wait.
                wake_ups.watch(stopping)
            pacer = Pacer(wake_ups, stopping, interval, is_saturated, turns.is_shared, wake_ups.are_reliable)
            while not stopping.is_set():
                try:
                    with own_statements():
                        if not turns.wait_for_turn(stopping):
                            self._stand_by(report)
                            continue
                        pacer.begin_round()
                        self._table.refresh_bookmark()
                        # `is_poll` is true only if the relay is subscribed to notifications, and its wait timed out.
                        is_quiet = wake_ups.is_poll and self._is_quiet()
                        result = self._skip_round() if is_quiet else self.run_once()
                        is_unreachable = self._orbit.is_unreachable and not result.sent
                        if not is_unreachable:
                            report(result)
                            turns.end_round(has_sent=result.sent > 0)
                        self._update_listening(wake_ups, turns, result)
                        has_more_to_prune = not turns.is_standby and self._prune_if_due(kept)
                except (OrbitError, DatabaseError) as error:
                    _log.error("the outbox cannot be sent: %s", error)
                    if isinstance(error, OrbitError):
                        report(error)
                    turns.record_failure(error)
                    close_old_connections()
                    stopping.wait(FAILURE_SECONDS)
                    continue
                release_pooled_connections()
                if is_unreachable:
                    turns.record_failure()
                    stopping.wait(OUTAGE_SECONDS)
                    continue
                if not turns.is_standby and not has_more_to_prune:  # A standby pauses in `wait_for_turn` instead.
                    self._pause_after(result, pacer, turns, interval, is_quiet=is_quiet)

    def _pause_after(self, result: RoundResult, pacer: Pacer, turns: Turns, interval: float, *, is_quiet: bool) -> None:
        made_progress = result.seen > result.later
        is_backlog = made_progress and result.seen >= self._batch
        # An open cancel is one that Orbit has applied only in part.
        if is_backlog or result.has_more_to_erase or result.has_open_cancels:
            return
        if made_progress:
            pacer.wait_after_work(may_have_more=result.may_have_more, was_single=result.seen == 1)
        else:
            # A quiet outbox can be polled less often, but the relay must still wake up to renew its lease.
            quiet_seconds = min(QUIET_SECONDS, turns.seconds_until_renewal + interval) if is_quiet else 0.0
            pacer.wait_for_work(quiet_seconds)

    def _is_quiet(self) -> bool:
        """Return whether nothing that is stored becomes due within QUIET_SECONDS, so that the round can be skipped.

        No wake-up announces a row that becomes due as time passes, such as a postponed entry or an erasure.
        """
        if time.monotonic() < self._look_ahead_at:
            return False
        has_work = self._table.may_have_work_within(QUIET_SECONDS)
        if has_work:
            self._look_ahead_at = time.monotonic() + QUIET_SECONDS
        return not has_work

    def _skip_round(self) -> RoundResult:
        """Check the database and forget the last round's errors, without reading the outbox."""
        self._before_round()
        self._orbit.begin_round()
        return RoundResult()

    def _update_listening(self, wake_ups: Announcements, turns: Turns, result: RoundResult) -> None:
        if result.seen and not result.is_retry:
            wake_ups.record_new_work()  # If nothing announced this work, announcements become unreliable.
        if turns.is_holder:
            wake_ups.subscribe()
        else:
            wake_ups.unsubscribe()

    def _stand_by(self, report: Callable[[RoundResult], None]) -> None:
        """Show that a standby is healthy, and now and then check that `before_round` would let it take over."""
        if time.monotonic() >= self._standby_check_at:
            self._before_round()
            self._standby_check_at = time.monotonic() + STANDBY_CHECK_SECONDS
        report(RoundResult())
        release_pooled_connections()

    def catch_up(self) -> bool:
        """Do one round for `--burst`, and return whether it got anywhere. Raises OrbitError, also in an outage."""
        result = self.run_once()
        if self._orbit.is_unreachable and result.later and not result.sent:
            raise OrbitError("the outbox cannot be sent, because Orbit is unavailable")
        has_more_to_prune = self._prune_if_due(None)
        return (
            has_more_to_prune or result.sent + result.refused > 0 or result.has_open_cancels or result.has_more_to_erase
        )

    def erase_ended(self) -> None:
        """Erase the arguments of every sensitive task that has ended, without waiting. Raises OrbitError."""
        self._orbit.begin_round()
        erase_ended(self._table, self._orbit)
        if self._orbit.is_unreachable:
            raise OrbitError("sensitive arguments stay in the outbox, because Orbit is unavailable")

    def _prune_if_due(self, kept: timedelta | None) -> bool:
        try:
            return self._pruner.step_if_due(kept)
        except OrbitError as error:
            _log.warning("Old outbox entries will be deleted later, because Orbit cannot be asked: %s", error)
            return False

    def retry_refused(self) -> int:
        """Make the refused entries pending again, except the canceled ones, and return how many there were."""
        return retry_all(self._own_entries, self._destination)

    def run_once(self) -> RoundResult:
        """Do one round: send a batch of entries, deliver the due commands, and erase sensitive arguments.

        Raises OrbitError if `before_round` does, or if Orbit rejects the whole request, as for a wrong credential, or
        if the outbox's schema is too new. It does not raise if Orbit cannot be reached.
        """
        if refusal := self._barriers.refusal():
            raise ConfigError(refusal)
        self._before_round()
        self._orbit.begin_round()
        result = self._rounds.run()
        if self._orbit.rejection is not None:
            raise self._orbit.rejection
        return result

    def now(self) -> datetime:
        """Return the time by the clock of the outbox's database."""
        return self._table.now()

    def prune_sent(self, before: datetime, *, limit: int = PRUNE_ENTRIES) -> int:
        """Delete up to `limit` entries that were sent before a moment, and return how many."""
        return self._pruner.delete_older(before, limit)


class Turns:
    """Decides whether this relay or that of another instance sends the outbox. A relay without a lease always sends.

    A wake-up cannot reach a holder on another machine. So a standby that receives a lone wake-up sends the outbox
    itself, and leaves only a stream of entries to the holder.

    One relay on each machine has the socket for wake-ups. `wake_ups.close()` leaves it to the others, until the next
    `wait()`.
    """

    def __init__(self, lease: SharedJobLease | None, wake_ups: Listener) -> None:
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
