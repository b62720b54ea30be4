"""Sends outbox entries to Orbit in batches of up to 32, and deletes sent entries when they expire.

`Relay.run` repeats *rounds*. A round (`run_once`) sends one batch of entries, delivers the stored cancels and signals,
and erases the arguments of sensitive tasks that have ended. Of several instances' relays, the holder of a lease polls
and the others stand by. A server can relay too, by the same rules (docs/internals/decisions/two-relays.md).

An entry stays PENDING until its outcome is known. After a lost response, an unknown commit or a crash, it is sent again
with the same key and content, and Orbit returns the original receipt. For the same reason, several relays can send one
entry without creating duplicates. No transaction is open during a request, and one statement records its outcomes.

In a *backlog*, at least a full batch is due. Entries are then sent by priority, but every fourth batch takes those that
have been due longest, so that none starves. Queues and fairness keys share such a batch (see
`orbit_sdk.shared.outbox`).

In an *outage*, this relay cannot reach Orbit. It leaves its entries due, because another relay may succeed.
"""

import itertools
import logging
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from datetime import datetime, timedelta

from django.db import Error as DatabaseError
from django.db import close_old_connections, connections
from django.utils import timezone

from orbit_sdk.client.blocking import OrbitClient
from orbit_sdk.client.queue_names import look_up_again
from orbit_sdk.client.repeating import jittered
from orbit_sdk.contrib.django.defining.submissions import find_same_call
from orbit_sdk.contrib.django.destinations import destination_of
from orbit_sdk.contrib.django.leases import Lease
from orbit_sdk.contrib.django.models import OutboxEntry, OutboxState
from orbit_sdk.contrib.django.outbox.entries import database, decode_request, retry_all
from orbit_sdk.contrib.django.outbox.relay.command_relay import FIRST_DELAY_SECONDS, LONGEST_DELAY_SECONDS, CommandRelay
from orbit_sdk.contrib.django.outbox.relay.listening import Announcements
from orbit_sdk.contrib.django.outbox.relay.outages import ATTEMPTS_BEFORE_PROBE, Outage
from orbit_sdk.contrib.django.outbox.relay.outbox_table import BY_AGE, BY_PRIORITY, DueEntry, OutboxTable, Work
from orbit_sdk.contrib.django.outbox.relay.pacing import Pacer
from orbit_sdk.contrib.django.outbox.relay.turns import Turns
from orbit_sdk.contrib.django.pooling import release_pooled_connections
from orbit_sdk.encoding.wire import Answer, post
from orbit_sdk.errors import (
    ApiError,
    BatchItemError,
    FailedPrecondition,
    InvalidArgument,
    InvalidRequest,
    NotFound,
    OrbitError,
    PayloadTooLarge,
    PermissionDenied,
)
from orbit_sdk.limits import BATCH_BODY_BYTES_MAX, BATCH_ITEMS_MAX
from orbit_sdk.models.batches import BatchItem, BatchItemResult
from orbit_sdk.shared.outbox import too_old
from orbit_sdk.shared.outbox.bulk_cancels import IN_PROGRESS
from orbit_sdk.shared.outbox.bursts import Bursts, NewerTask
from orbit_sdk.shared.outbox.erasures import erase_due, erase_ended
from orbit_sdk.shared.outbox.key_rotation import KeyRotation, counts_from_acceptance
from orbit_sdk.shared.outbox.pruning import Pruner, Release
from orbit_sdk.shared.outbox.sequences import Sequences
from orbit_sdk.shared.outbox.statements import Changes
from orbit_sdk.worker.databases.guard import guard_connections, own_statements

_log = logging.getLogger("orbit_sdk.outbox")
POLL_SECONDS = 0.2  # how often an empty outbox is polled
QUIET_SECONDS = 1.0  # how often the holder of the lease polls instead, while notifications are reliable
FAILURE_SECONDS = 2.0  # the pause after a database error, or after Orbit rejected the relay's credential
OUTAGE_SECONDS = 1.0  # the pause after a round in which Orbit could not be reached
ATTEMPTS_BEFORE_WARNING = 3  # a server's restart, or a queue that is full for a moment, is not worth a warning
WARNING_SECONDS = 60.0  # between two warnings about postponed entries
STANDBY_CHECK_SECONDS = 10.0  # between two calls of `before_round` by a standby
PRUNE_SECONDS = 600.0  # between two searches for expired entries
PRUNE_ENTRIES = 500  # deleted in one step
ORDERS = (BY_PRIORITY, BY_PRIORITY, BY_PRIORITY, BY_AGE)  # of successive batches
_ENTRY_BYTES = 512  # the overhead of one entry in a batch: its key, member names and queue id
_SENT, _REFUSED = OutboxState.SENT.value, OutboxState.REFUSED.value
# Errors that a retry would not fix. An item that is UNKNOWN or NOT_ATTEMPTED never has one of these codes.
_FINAL_CODES = {
    "INVALID_ARGUMENT",
    "PAYLOAD_TOO_LARGE",
    "NOT_FOUND",
    "PERMISSION_DENIED",
    "FAILED_PRECONDITION",
}


@dataclass
class RoundResult:
    """Counts the entries and commands of one round. `seen` counts all, and `later` those that stay pending."""

    seen: int = 0
    sent: int = 0
    refused: int = 0
    later: int = 0
    may_have_more: bool = field(default=False, compare=False, repr=False)  # More may have been due already.
    has_more_to_erase: bool = field(default=False, compare=False, repr=False)
    has_open_cancels: bool = field(default=False, compare=False, repr=False)  # Some cancels are only partly done.

    def _count(self, outcomes: Counter[str]) -> None:
        self.seen += outcomes.total()
        self.has_open_cancels |= outcomes[IN_PROGRESS] > 0
        self.sent += outcomes[OutboxState.SENT]
        self.refused += outcomes[OutboxState.REFUSED]
        self.later += outcomes[OutboxState.PENDING]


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
        self._client = client
        self._entries = OutboxEntry.objects.using(using or database())
        self._destination = destination_of(backend)
        self._own_entries = self._entries.filter(destination=self._destination)
        self._table = OutboxTable(self._entries.db, self._destination)
        self._commands = CommandRelay(client, using=self._entries.db, destination=self._destination)
        self._rotation = KeyRotation(self._table)  # lets queues and fairness keys take turns in a backlog
        self._outage = Outage(client)  # `explains(error)` says whether an outage caused the error, and records it.
        self._debounce_groups = Bursts(self._table, self._read_newer_task)
        self._sequences = Sequences(self._table, lambda: connections[self._entries.db])
        self._pruner = Pruner(self._table, self._release, self._expire)
        self._batch = batch
        self._before_round = before_round
        self._orders = itertools.cycle(ORDERS)
        self._has_backlog = False
        self._is_retrying = False  # whether every entry of the last batch had been tried before
        # When each periodic action is next due, by the monotonic clock.
        self._look_ahead_at = 0.0  # the query of `_is_quiet`
        self._prune_at = 0.0
        self._warn_at = 0.0
        self._standby_check_at = 0.0

    def run(
        self,
        stopping: threading.Event,
        *,
        interval: float = POLL_SECONDS,
        kept: timedelta | None = None,
        report: Callable[[RoundResult | OrbitError], None] = lambda outcome: None,
        is_saturated: Callable[[], bool] = lambda: False,
        _lease: Lease | None = None,
    ) -> None:
        """Send what is due until `stopping` is set, and delete sent entries that are older than `kept`.

        Without `kept`, entries are deleted according to the server's retention.
        An empty outbox is polled every `interval` seconds, and when a process on this machine commits an entry.
        Errors are logged, and the batch is retried. `report` receives each result, or Orbit's refusal of the relay.
        It receives nothing for a round in which Orbit could not be reached.
        While `is_saturated()` says that no slot is free, a stream of entries is gathered into larger batches.
        With `_lease`, the relay takes turns with those of other instances (see `turns.py`).
        """
        guard_connections()  # Database connections now recover from a failover.
        wake_ups = Announcements(self._entries.db, self._destination)
        with ExitStack() as cleanup, closing(Turns(_lease, wake_ups)) as turns:
            cleanup.callback(wake_ups.finish)
            if _lease is not None:
                wake_ups.watch(stopping)  # Waits now end at PostgreSQL's notifications too.
            pacer = Pacer(wake_ups, stopping, interval, is_saturated, turns.is_shared, wake_ups.are_reliable)
            while not stopping.is_set():
                try:
                    with own_statements():  # Each statement in the block has a time limit.
                        if not turns.wait_for_turn(stopping):
                            self._stand_by(report)
                            continue
                        pacer.begin_round()
                        self._table.refresh_bookmark()
                        # `is_poll`: the relay listens for notifications, and none came during its last wait.
                        is_quiet = wake_ups.is_poll and self._is_quiet()
                        result = self._skip_round() if is_quiet else self.run_once()
                        is_unreachable = self._outage.is_detected and not result.sent
                        if not is_unreachable:
                            report(result)
                            turns.end_round(has_sent=result.sent > 0)
                        self._update_listening(wake_ups, turns, result)
                        has_more_to_prune = not turns.is_standby and self._prune_if_due(kept)
                except (OrbitError, DatabaseError) as error:
                    # The entries stay PENDING, and are sent once the cause of the error is fixed.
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
        """Wait until the next round should begin. There is no pause while more work is known to be due."""
        made_progress = result.seen > result.later
        is_backlog = made_progress and result.seen >= self._batch
        if is_backlog or result.has_more_to_erase or result.has_open_cancels:
            return
        if made_progress:
            pacer.wait_after_work(may_have_more=result.may_have_more)
        else:
            # A quiet relay can poll less often, but it must still wake up to renew its lease.
            quiet_seconds = min(QUIET_SECONDS, turns.seconds_until_renewal + interval) if is_quiet else 0.0
            pacer.wait_for_work(quiet_seconds)

    def _is_quiet(self) -> bool:
        """Return whether nothing that is stored becomes due within QUIET_SECONDS, so that the round can be skipped.

        No wake-up announces a row that becomes due as time passes, such as a postponed entry or an erasure.
        """
        # Once the query has found work, it is not repeated for QUIET_SECONDS.
        if time.monotonic() < self._look_ahead_at:
            return False
        has_work = self._table.may_have_work_within(QUIET_SECONDS)
        if has_work:
            self._look_ahead_at = time.monotonic() + QUIET_SECONDS
        return not has_work

    def _skip_round(self) -> RoundResult:
        """Do only the checks with which a round begins, and return an empty result."""
        self._before_round()
        self._outage.begin_round()
        return RoundResult()

    def _update_listening(self, wake_ups: Announcements, turns: Turns, result: RoundResult) -> None:
        """Note whether the round found new work, and listen for notifications only while holding the lease."""
        if result.seen and not self._is_retrying:
            wake_ups.record_new_work()
        if turns.is_holder:
            wake_ups.subscribe()
        else:
            wake_ups.unsubscribe()

    def _stand_by(self, report: Callable[[RoundResult], None]) -> None:
        """Report an empty round while another relay sends, and call `before_round` from time to time."""
        if time.monotonic() >= self._standby_check_at:
            self._before_round()
            self._standby_check_at = time.monotonic() + STANDBY_CHECK_SECONDS
        report(RoundResult())
        release_pooled_connections()

    def catch_up(self) -> bool:
        """Do one round for `--burst`, and return whether it got anywhere. Raises OrbitError, also in an outage."""
        result = self.run_once()
        if self._outage.is_detected and result.later and not result.sent:
            raise OrbitError("the outbox cannot be sent, because Orbit is unavailable")
        has_more_to_prune = self._prune_if_due(None)
        return has_more_to_prune or result.sent + result.refused > 0 or result.has_open_cancels

    def erase_ended(self) -> None:
        """Erase the arguments of every sensitive task that has ended, without waiting. Raises OrbitError."""
        erase_ended(self._table, self._destination, self._has_ended)

    def _prune_if_due(self, kept: timedelta | None) -> bool:
        """Delete one batch of expired entries, and return whether there may be more."""
        if time.monotonic() < self._prune_at:
            return False
        try:
            if kept is None:
                has_more = self._pruner.step()
            else:
                deleted = self.prune_sent(timezone.now() - kept)
                has_more = deleted == PRUNE_ENTRIES
        except OrbitError as error:
            _log.warning("Old outbox entries will be deleted later, because Orbit cannot be asked: %s", error)
            has_more = False
        if not has_more:
            pause = PRUNE_SECONDS if kept is None else min(PRUNE_SECONDS, kept.total_seconds())
            self._prune_at = time.monotonic() + pause
        return has_more

    def _release(self, keys: Sequence[str]) -> Release:
        """Ask Orbit which of these keys' tasks it no longer keeps. The `Pruner` then deletes their entries."""
        release_pooled_connections()
        return self._client.call(post("/v1/outbox:release", {"keys": keys}, _read_release))

    def _expire(self, age: timedelta) -> bool:
        """Delete one batch of entries older than `age`, for the `Pruner`. Return whether there may be more."""
        before = timezone.now() - age
        sent_ids = self._table.expired(before, PRUNE_ENTRIES)
        deleted = self._delete_expired(sent_ids, before, PRUNE_ENTRIES)
        return deleted >= PRUNE_ENTRIES

    def retry_refused(self) -> int:
        """Make the refused entries pending again, except the canceled ones, and return how many there were."""
        return retry_all(self._own_entries, self._destination)

    def run_once(self) -> RoundResult:
        """Do one round: send a batch of entries, deliver the due commands, and erase sensitive arguments.

        Raises OrbitError if `before_round` does, or if Orbit rejects the whole request, as for a wrong credential. It
        does not raise if Orbit cannot be reached.
        """
        self._before_round()
        self._outage.begin_round()
        work = self._find_work()
        entries = self._batch_of(work)
        self._is_retrying = bool(entries) and all(entry.attempts for entry in entries)
        result = RoundResult(seen=len(entries))
        # A sequence must be sent from its oldest entry on, and a debounce group sends only one entry at a time. So each
        # `choose` can replace entries. The `followers` are newer debounced entries that waited for the chosen ones.
        in_sequence_order = self._sequences.choose(entries)
        choice = self._debounce_groups.choose(in_sequence_order)
        self._send(choice.entries, result)
        self._send(self._debounce_groups.followers(choice), result)
        outcome_count = result.sent + result.refused + result.later
        result.seen = max(result.seen, outcome_count)  # The followers were not in the batch.
        result.may_have_more = work.has_commands or bool(choice.waiting) or outcome_count < len(work.entries)
        if work.has_commands:
            result._count(self._commands.deliver_due(self._outage))
        if work.has_erasures and not self._outage.is_detected:  # The flag also stands for changes of schedules.
            result._count(self._commands.change_schedules(self._outage))
        if work.has_erasures and not self._outage.is_detected:  # The step above may have detected an outage.
            result.has_more_to_erase = self._erase_due()
        return result

    def _erase_due(self) -> bool:
        """Erase the arguments of sensitive tasks that have ended, if a check is due. Return whether more are due."""
        try:
            return erase_due(self._table, self._destination, self._has_ended)
        except OrbitError as error:  # The rest stay due, because another relay may reach Orbit.
            _log.info("Sensitive arguments stay in the outbox, because their task cannot be read: %s", error)
            self._outage.explains(error, attempts=0)  # called only to record an outage
            return False

    def _has_ended(self, task_id: str) -> bool:
        """Return whether a sensitive task has ended, so that its arguments can be erased from the outbox."""
        release_pooled_connections()
        try:
            return self._client.get_task(task_id).ended
        except NotFound:  # A restore may have lost the task, and `orbit_recover` then needs the entry.
            return False
        except PermissionDenied:  # This relay will never find out, and Orbit has its own copy of the arguments.
            return True

    def _find_work(self) -> Work:
        """Read what is due, with the entries sorted for sending.

        This takes one statement, or two when a backlog begins. Without a backlog, one batch has everything that is due.
        """
        order = next(self._orders)
        work = None if self._has_backlog else self._table.find_work(self._batch)
        if work is None or len(work.entries) == self._batch:
            work = self._table.find_backlog(order, self._batch)
        self._has_backlog = len(work.entries) == self._batch
        work.entries.sort(key=lambda entry: (entry.next_attempt_at, entry.id))
        if order == BY_PRIORITY:
            work.entries.sort(key=lambda entry: -entry.priority)
        return work

    def _batch_of(self, work: Work) -> list[DueEntry]:
        """Choose the entries to send: share a full batch between queues and keys, and keep it within one request."""
        entries = work.entries
        if work.has_keys and len(entries) == self._batch:  # The backlog has several queues or fairness keys.
            entries = self._rotation.share(entries)
        fitting = _first_that_fit(entries)
        # The queues and keys of the entries that did not fit keep their turn for the next batch.
        self._rotation.put_back([entry.id for entry in entries[len(fitting) :]])
        return fitting

    def _read_newer_task(self, entry_id: int, task_id: str) -> NewerTask:
        """Find out whether the task of a newer entry in the same debounce group has started, for `Bursts`.

        The entry `entry_id` was committed late. If the newer task has started, it may have missed that transaction's
        writes, so the late entry is still sent. Otherwise the late entry is superseded.
        """
        try:
            task = self._client.get_task(task_id)
        except (NotFound, PermissionDenied):
            return NewerTask.MAY_HAVE_STARTED
        except OrbitError as error:
            _log.info("The outbox entry %s waits, because a newer task cannot be read: %s", entry_id, error)
            # Failed reads are not counted. This number makes `explains` test at once whether Orbit answers at all.
            is_outage = self._outage.explains(error, attempts=ATTEMPTS_BEFORE_PROBE)
            return NewerTask.UNREACHABLE if is_outage else NewerTask.UNREADABLE
        return NewerTask.MAY_HAVE_STARTED if task.ended or task.attempts else NewerTask.NOT_STARTED

    def _send(self, entries: Sequence[DueEntry], result: RoundResult) -> None:
        """Submit the entries, and record every outcome that is known, even if Orbit then rejects the credential."""
        if not entries:
            return
        changes: dict[int, Changes] = {}  # the new values of each entry's columns, by its ID
        try:
            # One request is usually enough. But sequences and debounce groups can replace the entries of a batch with
            # larger ones.
            while part := _first_that_fit(entries):
                entries = entries[len(part) :]
                for entry, change in self._submit(part):
                    changes[entry.id] = change
        finally:
            updated_at = self._table.timestamp()
            outcomes = {entry_id: {**new, "updated_at": updated_at} for entry_id, new in changes.items()}
            self._table.update_pending(outcomes)
        self._sequences.remove_sent(changes)  # Sent entries give up their places in their sequences.
        states = [change.get("state") for change in changes.values()]
        result.sent += states.count(_SENT)
        result.refused += states.count(_REFUSED)
        result.later += states.count(None)  # The changes of a postponed entry set no state.

    def _submit(self, entries: Sequence[DueEntry]) -> Iterator[tuple[DueEntry, Changes]]:
        """Yield each entry with the changes that record its outcome, except those that wait in their sequences."""
        entries = [entry for entry in entries if not self._sequences.must_wait(entry.id)]
        if not entries:
            return
        release_pooled_connections()
        try:
            items = [
                BatchItem(
                    entry.key,
                    decode_request(entry.request),
                    entry.traceparent,
                    self._table.enqueued_at(entry),
                    from_acceptance=counts_from_acceptance(entry.fairness_hash),
                )
                for entry in entries
            ]
            result = self._client.submit_tasks(items)
        except OrbitError as error:
            # The loops below ask `must_wait` again, because postponing an entry stops the later ones of its sequence.
            if _is_caused_by_entry(error):
                yield from self._refuse_cause(entries, error)
                return
            for entry in entries:
                if not self._sequences.must_wait(entry.id):
                    yield entry, self._postponed(entry, error)
            if _rejects_relay(error):
                raise
        else:
            for entry, item in zip(entries, result.items, strict=True):
                if not self._sequences.must_wait(entry.id):
                    yield entry, self._outcome(entry, item)

    def _refuse_cause(self, entries: Sequence[DueEntry], error: OrbitError) -> Iterator[tuple[DueEntry, Changes]]:
        """Find the entry that has failed the whole batch, and let the others through."""
        if len(entries) == 1:
            yield entries[0], self._refused_or_postponed(entries[0], error)
            return
        for entry in entries:
            yield from self._submit([entry])

    def _outcome(self, entry: DueEntry, item: BatchItemResult) -> Changes:
        """Return the changes that record Orbit's answer for one entry of a batch."""
        if item.receipt is not None:
            return _sent(item.receipt.task_id)
        error = item.error
        if error is None:
            return self._postponed(entry, None)
        if error.code == "IDEMPOTENCY_CONFLICT":
            return self._resolve_conflict(entry, error)
        if any("deleted" in detail for detail in error.details):  # The queue with the cached ID has been deleted.
            return self._resolve_deleted_queue(entry, error)
        if error.code in _FINAL_CODES:
            return self._refused_or_postponed(entry, error)
        return self._postponed(entry, error)

    def _refused_or_postponed(self, entry: DueEntry, error: OrbitError) -> Changes:
        """Return the changes for a final error. If an upgrade would fix it, the entry is only postponed."""
        if _needs_upgrade(error):
            return self._postponed(entry, error)
        return _refused(entry, _refusal_code(error), _message(error))

    def _resolve_conflict(self, entry: DueEntry, conflict: BatchItemError) -> Changes:
        """Refuse the entry, unless the task that has its key is the same call in another form."""
        try:
            same_call = find_same_call(self._client, entry.key, decode_request(entry.request))
        except OrbitError as error:
            return self._postponed(entry, error)
        if same_call is None:
            return _refused(entry, conflict.code, conflict.message)
        return _sent(same_call.task_id)

    def _resolve_deleted_queue(self, entry: DueEntry, deleted: BatchItemError) -> Changes:
        """Create the queue again, like a relay that has not cached its id. Refuse the entry if that is not allowed."""
        try:
            exists = look_up_again(self._client, decode_request(entry.request).queue)
        except OrbitError as error:
            return self._postponed(entry, error)
        if exists:  # The queue exists again, so a later attempt can succeed.
            return self._postponed(entry, deleted)
        return _refused(entry, deleted.code, deleted.message)

    def _postponed(self, entry: DueEntry, error: OrbitError | None) -> Changes:
        """Return the changes that record a failed attempt, and stop the entry's sequence at this entry.

        The entry is retried after a backoff. In an outage it stays due, because another relay may reach Orbit.
        """
        self._sequences.stop_at(entry.id)
        attempts, code = entry.attempts + 1, type(error).__name__
        delay = jittered(attempts, first=FIRST_DELAY_SECONDS, longest=LONGEST_DELAY_SECONDS)
        if isinstance(error, ApiError | BatchItemError):
            code, delay = error.code, max(delay, error.retry_after or 0.0)
        due_at = self._table.timestamp(seconds=delay)
        message = _message(error)
        if _needs_upgrade(error):
            code, message = too_old.CODE, too_old.explanation(message)
        if attempts >= ATTEMPTS_BEFORE_WARNING and time.monotonic() >= self._warn_at:
            self._warn_at = time.monotonic() + WARNING_SECONDS
            _log.warning("Outbox entries cannot be sent yet, and will be retried: %s: %s", code, message)
        failure: Changes = {"attempts": attempts, "error_code": code[:64], "error_message": message}
        if self._outage.explains(error, attempts):
            return failure
        return failure | {"next_attempt_at": due_at}

    def prune_sent(self, before: datetime, *, limit: int = PRUNE_ENTRIES) -> int:
        """Delete up to `limit` entries that were sent or superseded before a moment, and return how many."""
        ids = self._table.expired(before, limit)
        return self._delete_expired(ids, before, limit) if ids else 0

    def _delete_expired(self, sent_ids: Sequence[int], before: datetime, limit: int) -> int:
        """Delete old refused commands, and up to `limit` superseded and sent entries. Return the entries' count."""
        self._commands.prune_refused(before)
        # `prune_sent` gets here only while old sent entries remain. Superseded entries therefore go first, or some
        # would be left behind.
        superseded_ids = self._table.expired(before, limit, superseded=True)
        return self._table.delete([*superseded_ids, *sent_ids][:limit])


def _is_caused_by_entry(error: OrbitError) -> bool:
    """Return whether an entry is malformed, or needs a new queue although the namespace has reached its limit."""
    if isinstance(error, FailedPrecondition):
        return bool(error.detail("field") == "queues")
    return isinstance(error, InvalidRequest | InvalidArgument | PayloadTooLarge)


def _rejects_relay(error: OrbitError) -> bool:
    """Return whether Orbit has refused the whole request without inviting a retry, as for a wrong credential."""
    return isinstance(error, ApiError) and not error.outcome_unknown and error.retry_after_ms is None


def _needs_upgrade(error: OrbitError | None) -> bool:
    return too_old.is_too_old(_refusal_code(error), _message(error))


def _refusal_code(error: OrbitError | None) -> str:
    return getattr(error, "code", "INVALID_ARGUMENT")


def _read_release(answer: Answer) -> Release:
    return Release(answer.member("days", int | None), answer.member("keys", list[str]))


def _first_that_fit(entries: Sequence[DueEntry]) -> list[DueEntry]:
    """Return the first entries that fit into one request: at least one, if there are any."""
    chosen: list[DueEntry] = []
    bytes_left = BATCH_BODY_BYTES_MAX - _ENTRY_BYTES
    for entry in entries:
        size = len(entry.request.encode()) + _ENTRY_BYTES
        if chosen and size > bytes_left:
            break
        bytes_left -= size
        chosen.append(entry)
    return chosen


def _sent(task_id: str) -> Changes:
    return {"state": _SENT, "task_id": task_id, "error_code": "", "error_message": ""}


def _message(error: OrbitError | None) -> str:
    """Return the error's text without its code, which has a column of its own."""
    return error.message if isinstance(error, ApiError | BatchItemError) else str(error)


def _refused(entry: DueEntry, code: str, message: str) -> Changes:
    """Log a refusal, and return the changes that record it."""
    _log.error("Orbit refused the outbox entry %s (%s): %s: %s", entry.id, entry.key, code, message)
    return {"state": _REFUSED, "error_code": code[:64], "error_message": message}
