"""Runs the relay in a project's process: it repeats the rounds of `orbit_sdk.contract.outbox.relay`, with pauses.

On PostgreSQL, a *bookmark* lets a round skip the dead rows that an old snapshot keeps. In a `RoundResult`, `seen`
counts the rows that were tried, and `later` those that must be tried again. `is_retry` means that none was new.

An *announcement* is a wake-up or a PostgreSQL notification, and `wake_ups` in `Relay` receives both.
"""

import logging
import socket
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import closing
from datetime import datetime, timedelta

from django.db import Error as DatabaseError
from django.db import close_old_connections, connections

from orbit_sdk.client.blocking import OrbitClient
from orbit_sdk.contract.barriers import OutboxBarriers
from orbit_sdk.contract.limits import BATCH_ITEMS_MAX
from orbit_sdk.contract.outbox import delegation, statements
from orbit_sdk.contract.outbox.cadence import POLL_SECONDS as POLL_SECONDS
from orbit_sdk.contract.outbox.cadence import Cadence
from orbit_sdk.contract.outbox.clock import process_now_us
from orbit_sdk.contract.outbox.erasures import erase_ended
from orbit_sdk.contract.outbox.listening import Announcements
from orbit_sdk.contract.outbox.pruning import PRUNE_ENTRIES, Pruner
from orbit_sdk.contract.outbox.relay import RoundResult as RoundResult
from orbit_sdk.contract.outbox.relay import Rounds
from orbit_sdk.contract.outbox.table import OutboxTable
from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.contrib.django.outbox import clock
from orbit_sdk.contrib.django.outbox.entries import database, retry_all
from orbit_sdk.contrib.django.outbox.wakeups import address_of, channel_of, uses_notifications
from orbit_sdk.contrib.django.relay.delegation import Delegation, Term
from orbit_sdk.contrib.django.relay.remote import RemoteOrbit
from orbit_sdk.contrib.django.sharing.destinations import destination_of
from orbit_sdk.contrib.django.sharing.leases import SharedJobLease
from orbit_sdk.contrib.django.sharing.pooling import release_pooled_connections
from orbit_sdk.errors import ConfigError, InvalidRequest, OrbitError
from orbit_sdk.worker.databases.guard import guard_connections, own_statements
from orbit_sdk.worker.internals.django import can_delete_in_sql

_log = logging.getLogger("orbit_sdk.outbox")
FAILURE_SECONDS = 2.0  # the pause after a database error, or after Orbit rejected the relay's credential
OUTAGE_SECONDS = 1.0  # the pause after a round in which Orbit could not be reached
STANDBY_CHECK_SECONDS = 10.0  # how often a standby checks that it could take over


class ProjectTable(OutboxTable):
    def __init__(self, using: str, destination: str) -> None:
        super().__init__(lambda: connections[using], destination)
        self._using = using

    def now_us(self) -> int:
        return process_now_us() if clock.now_us_sql(self._using) is None else super().now_us()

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
        _server: Delegation | None = None,
    ) -> None:
        """Send what is due until `stopping` is set, and delete sent entries that are older than `kept`.

        Without `kept`, entries are deleted according to the server's retention.
        An empty outbox is polled every `interval` seconds, and when a process on this machine commits an entry.
        Errors are logged, and the batch is retried. `report` receives each result, or Orbit's refusal of the relay.
        It receives nothing for a round in which Orbit could not be reached.
        While `is_saturated()` says that no slot is free, a stream of entries is gathered into larger batches.
        With `_lease`, the relay takes turns with those of other instances. With `_server` too, the embedded server
        runs the rounds whenever it can.
        """
        guard_connections()
        connection = self._table.connection
        channel = channel_of(self._destination) if uses_notifications(connection) else None
        wake_ups = Announcements(connection, address_of(connection.settings_dict, self._destination), channel)
        cadence = Cadence(
            self._table, wake_ups, _lease, stopping, batch=self._batch, interval=interval, is_saturated=is_saturated
        )
        with closing(cadence):
            while not stopping.is_set():
                try:
                    with own_statements():
                        if _server and _lease and (term := _server.begin_term(connection, self._destination)):
                            cadence.stop_listening()
                            with closing(term), closing(_server):
                                self._answer_server(term, _lease, stopping, wake_ups.stop_socket, report, kept)
                            continue
                        if not cadence.wait_for_turn():
                            self._stand_by(report)
                            continue
                        result = self.run_once() if cadence.begin_round() else self._skip_round()
                        is_unreachable = self._orbit.is_unreachable and not result.sent
                        if not is_unreachable:
                            report(result)
                        cadence.end_round(result, has_reached_orbit=not is_unreachable)
                        has_more_to_prune = not cadence.turns.is_standby and self._prune_if_due(kept)
                except (OrbitError, DatabaseError) as error:
                    _log.error("the outbox cannot be sent: %s", error)
                    if isinstance(error, OrbitError):
                        report(error)
                    cadence.turns.record_failure(error)
                    close_old_connections()
                    stopping.wait(FAILURE_SECONDS)
                    continue
                release_pooled_connections()
                if is_unreachable:
                    cadence.turns.record_failure()
                    stopping.wait(OUTAGE_SECONDS)
                elif not has_more_to_prune:
                    cadence.pause(result)

    def _answer_server(
        self,
        term: Term,
        lease: SharedJobLease,
        stopping: threading.Event,
        stop_socket: socket.socket | None,
        report: Callable[[RoundResult], None],
        kept: timedelta | None,
    ) -> None:
        """Answer the server's questions while it runs the rounds, and prune between them."""

        def prune() -> bool:
            has_more = not stopping.is_set() and not lease.is_standby and self._prune_if_due(kept)
            release_pooled_connections()
            return has_more

        for question in term.questions(stop_socket, while_idle=prune):
            term.answer(self._answer_to(question, lease))
            report(RoundResult())  # A server that fails ends its term.

    def _answer_to(self, question: delegation.Question, lease: SharedJobLease) -> object:
        match question:
            case delegation.Check():
                self._before_round()
            case delegation.Refresh(at_once, has_sent):
                if has_sent:
                    lease.record_success()
                lease.refresh(at_once=at_once)
                # While the lease is unavailable, it is always due, and the server would ask after each round.
                seconds = lease.seconds_until_due or POLL_SECONDS
                return delegation.LeaseState(
                    lease.is_held, lease.is_standby, lease.is_shared, lease.is_on_this_machine, seconds
                )
            case delegation.AddAliases(request):
                return self._orbit.with_aliases(request)
            case delegation.Log(level, text):
                self._orbit.log(level, text)
        return None

    def _skip_round(self) -> RoundResult:
        """Check the database and forget the last round's errors, without reading the outbox."""
        self._before_round()
        self._orbit.begin_round()
        return RoundResult()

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
