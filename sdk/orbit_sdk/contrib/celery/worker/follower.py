"""The follower: a background job that keeps Celery's results in step with Orbit's tasks.

An attempt normally stores its own result. After a cancel, a crash or an operator's decision, none does. The follower
finds the `Delivery` rows that may disagree with their tasks, and has `settling.py` *settle* each: compare it with the
task, and tell Celery what is missing. It also deletes the rows that are no longer needed.

The follower learns of most endings from Orbit's event feed, and gives those deliveries an *urgent* check. Every
delivery also gets *routine* checks at growing intervals, which cover outbox entries that Orbit refused and events that
no worker read. Many cancels at once are handled as a *batch*, by `mass_cancels.py`.

A follower *claims* a delivery by setting its `check_at` to a time in the future. The claim lasts while the row has that
exact value, so it ends when a new event resets the column. If the follower dies, the check becomes due again.
"""

import logging
import threading
import time
from collections import deque
from collections.abc import Sequence
from contextlib import closing, suppress
from functools import partial

from celery import Celery
from django.db.models import QuerySet

from orbit_sdk.client.blocking import OrbitClient
from orbit_sdk.client.sensitive import task_with_payload
from orbit_sdk.contrib.celery import bulk, deliveries, revocations, statements
from orbit_sdk.contrib.celery.messages import SECRECY, reference_in
from orbit_sdk.contrib.celery.models import Delivery, State
from orbit_sdk.contrib.celery.worker import mass_cancels
from orbit_sdk.contrib.celery.worker.settling import NextCheck, Settlement
from orbit_sdk.contrib.django.leases import Lease, job_name
from orbit_sdk.contrib.django.models import FeedPosition, OutboxEntry
from orbit_sdk.contrib.django.outbox import entries
from orbit_sdk.contrib.django.pooling import job_connection, release_connections, release_pooled_connections
from orbit_sdk.contrib.django.worker.polling import in_turn, poll
from orbit_sdk.encoding.references import reference_of
from orbit_sdk.errors import NotFound
from orbit_sdk.limits import PAGE_LIMIT_MAX
from orbit_sdk.models.events import Event
from orbit_sdk.states import ENDS, EventType, TaskState
from orbit_sdk.tasks.settled import pause_after, read_feed

_log = logging.getLogger("orbit_sdk.celery")
POSITION_ID = 2**33  # the key of the follower's `FeedPosition`, above those that `on_settled` uses
WAIT_MS = 1000  # how long a request for events waits if there are none
URGENT_PER_ROUND = 50
ROUTINE_PER_ROUND = 25
ROUTINE_SECONDS = 10.0  # between two rounds of routine checks, so that a large backlog costs little
BATCH_SECONDS = 300.0  # after which a batch that lost its process is settled one by one
YIELD_SECONDS = 1.0  # between two rounds, while new tasks wait for the relay to deliver a mass cancel
PRUNE_SECONDS = 3600.0  # between two deletions of old revocations, the rows that record Celery's `revoke()` calls
CLAIM_SECONDS = 20.0  # after which a check that failed, or lost its process, is repeated
DAY = 86_400.0
_DUE_NOW = 0.0  # a `check_at` that is due at once, before all others
# The bounds of the time until the next check, in seconds. Within them, it grows with the delivery's age.
_PAUSES = {
    NextCheck.SOON: (0.5, 30.0),
    NextCheck.ROUTINE: (60.0, DAY),
    NextCheck.AFTER_RETENTION: (31 * DAY, 31 * DAY),
    NextCheck.UNTIL_ERASED: (1.0, 1800.0),
}


class Follower:
    """The job in one worker. A lease lets one worker at a time follow, but it is safe if several do."""

    def __init__(self, app: Celery, client: OrbitClient) -> None:
        self._app = app
        self._client = client
        self._lease = Lease(lambda: job_name("celery", client.credentials, app.tasks))
        self._routine_at = 0.0  # the monotonic time of the next round of routine checks
        self._prune_at = 0.0  # the same, for pruning revocations
        # Each batch has the IDs of its outbox entries by reference, and the `check_at` with which it is claimed.
        self._batches: deque[tuple[dict[str, int], float]] = deque()

    def run(self, stopping: threading.Event) -> None:
        """Follow the event feed and run the due checks, until `stopping` is set."""

        def check() -> float:  # It does one round, and returns the seconds until the next.
            is_behind = self._settle_due(stopping)
            is_behind |= bool(self._batches)
            event_count = self._read_events(wait_ms=None if is_behind else WAIT_MS)
            # While the relay delivers a mass cancel, new tasks wait behind it, so this job slows down to let it finish.
            must_yield = bool(self._batches) and revocations.is_relay_behind()
            # A full page means that more events wait. Reading them takes canceled tasks out of their queues, so it
            # comes before the slow work of storing a batch's results.
            if event_count < PAGE_LIMIT_MAX:
                self._settle_batch()
            if must_yield:
                return YIELD_SECONDS
            return 0.0 if is_behind else pause_after(event_count)

        def check_in_turn() -> float:
            pause = in_turn(self._lease, check)  # It calls `check` unless another process has the lease.
            # No other process knows the batches that this one has claimed, so it finishes them without the lease.
            if self._lease.is_standby and self._settle_batch():
                return 0.0
            return pause

        with closing(self._lease):
            poll(
                stopping,
                check_in_turn,
                "update Celery's results",
                release=release_pooled_connections,
                shares_connection=True,
            )

    def catch_up(self) -> None:
        """Read events and settle deliveries until nothing urgent is left."""
        while (
            self._read_events(wait_ms=None) >= PAGE_LIMIT_MAX
            or self._settle_batch()
            or self._settle_due(threading.Event())
        ):
            pass

    def _read_events(self, *, wait_ms: int | None) -> int:
        """Handle the next page of the event feed, store the new position, and return the number of events."""
        positions = FeedPosition.objects.using(entries.database())
        cursor = positions.get_or_create(pk=POSITION_ID)[0].cursor
        release_pooled_connections()
        with job_connection.returned():  # Other jobs can use the shared connection during the long poll.
            page, _ = read_feed(self._client, cursor or None, wait_ms=wait_ms)  # The stored cursor is "" at first.
        if page.next_cursor != cursor:
            endings = [event for event in page.items if event.state in ENDS or event.state is TaskState.UNKNOWN]
            self._handle_endings(endings)
            positions.filter(pk=POSITION_ID, cursor=cursor).update(cursor=page.next_cursor)
        return len(page.items)

    def _handle_endings(self, events: Sequence[Event]) -> None:
        """Act on the events of tasks that have ended or become UNKNOWN.

        Delete the deliveries that agree with a success, and make an urgent check due for the others.
        """
        latest_events = {event.task_id: event for event in events}
        canceled = {task_id for task_id, event in latest_events.items() if event.type is EventType.CANCELED}
        if len(canceled) >= revocations.BATCH_MIN:
            for task_id in self._add_batch(canceled):
                del latest_events[task_id]
        known = list(Delivery.objects.filter(task_id__in=latest_events).values_list("reference", "task_id", "state"))
        agreed = {
            reference
            for reference, task_id, state in known
            if latest_events[task_id].state is TaskState.SUCCEEDED and state in (State.SUCCESS, State.IGNORED)
        }
        doubtful = {reference for reference, _, _ in known} - agreed
        for task_id in latest_events.keys() - {task_id for _, task_id, _ in known}:
            reference = self._reference_if_never_begun(latest_events[task_id])
            if reference is not None:
                doubtful.add(reference)
        if agreed:
            statements.delete(Delivery, agreed)
        # `bulk.change` locks the deliveries with these references in parts, and calls the function with each part.
        bulk.change(doubtful, partial(bulk.update, is_urgent=True, check_at=_DUE_NOW))

    def _add_batch(self, task_ids: set[str]) -> set[str]:
        """Take canceled tasks out of their queues, and claim their deliveries as a batch for `_settle_batch`.

        Return the IDs of the tasks that need no check of their own.
        """
        rows = _outbox().filter(task_id__in=task_ids).values_list("pk", "key", "task_id", named=True)
        entry_by_reference = {reference_of(row.key): row for row in rows}
        claimed_until = time.time() + BATCH_SECONDS
        handled_task_ids = {
            row.task_id for row in entry_by_reference.values()
        }  # It includes Django tasks, which have no delivery.

        # It also removes from `covered` the tasks that the batch cannot settle.
        def claim_waiting(locked: list[Delivery]) -> list[Delivery]:
            waiting = []
            for delivery in locked:
                # "" means that no attempt has begun.
                is_same_task = delivery.task_id in ("", entry_by_reference[delivery.reference].task_id)
                if is_same_task and delivery.state == State.WAITING and not delivery.has_ended:
                    waiting.append(delivery)
                elif not (is_same_task and _is_settled(delivery)):
                    handled_task_ids.discard(entry_by_reference[delivery.reference].task_id)
            deliveries.leave_queue(waiting)
            return bulk.update(waiting, is_urgent=True, check_at=claimed_until)

        claimed = bulk.change(entry_by_reference, claim_waiting)
        if claimed:
            entry_ids = {delivery.reference: entry_by_reference[delivery.reference].pk for delivery in claimed}
            self._batches.append((entry_ids, claimed_until))
        return handled_task_ids

    def _settle_batch(self) -> bool:
        """Store the results of the oldest batch. Return False if there is none."""
        if not self._batches:
            return False
        entry_ids, claimed_until = self._batches.popleft()
        try:
            mass_cancels.settle(self._app, self._client, list(entry_ids.values()), claimed_until)
        except (Exception, SystemExit):  # Backends can raise anything.
            _log.exception("Celery's results of some canceled tasks will be updated one by one.")
            release_connections()
        bulk.change(entry_ids, partial(_end_claim, claimed_until))
        return True

    def _reference_if_never_begun(self, event: Event) -> str | None:
        """Return the delivery's reference from the payload of the event's task, if that may have had no attempt.

        A delivery learns its task's ID from the first attempt, so until then it cannot be found by that ID. Two kinds
        of task are not worth the request: one that has succeeded, and a superseded one, as Celery tasks never debounce.
        """
        if event.type is not EventType.SUCCEEDED and "superseded_by" not in (event.data or {}):
            with suppress(NotFound):  # The task was pruned.
                return reference_in(task_with_payload(self._client, event.task_id).payload)
        return None

    def _settle_due(self, stopping: threading.Event) -> bool:
        """Settle some deliveries whose checks are due, and prune revocations. Return whether more may be urgent."""
        due = Delivery.objects.filter(check_at__lte=time.time()).order_by("check_at").values_list("pk", "check_at")
        due_checks = list(
            due.filter(is_urgent__in=[True])[:URGENT_PER_ROUND]
        )  # SQLite needs a comparison for its index.
        is_behind = len(due_checks) == URGENT_PER_ROUND
        if time.monotonic() >= self._routine_at:
            self._routine_at = time.monotonic() + ROUTINE_SECONDS
            due_checks += due.filter(is_urgent__in=[False])[:ROUTINE_PER_ROUND]
        if time.monotonic() >= self._prune_at:
            self._prune_at = time.monotonic() + PRUNE_SECONDS
            revocations.prune()
        for reference, check_at in due_checks:
            if not stopping.is_set():
                self._settle_delivery(reference, check_at)
        return is_behind

    def _settle_delivery(self, reference: str, check_at: float) -> None:
        """Claim and settle one delivery. Then delete it, or schedule its next check."""
        row = Delivery.objects.filter(reference=reference)
        claimed_until = time.time() + CLAIM_SECONDS
        # The update finds no row if another follower, or a new event, has changed `check_at`.
        is_claimed = row.filter(check_at=check_at).update(check_at=claimed_until)
        if not is_claimed:
            return
        delivery = row.first()
        if delivery is None:
            return
        try:
            next_check = Settlement(self._app, self._client, delivery).run()
        except (Exception, SystemExit):  # Hooks and backends can raise anything, and other tasks must not wait.
            _log.exception("Celery's result of task %s cannot be updated yet.", delivery.task_id or reference)
            release_connections()
            self._lease.record_failure()  # Another instance may be able to reach the result backend.
            return
        if next_check is NextCheck.NEVER:
            row.filter(task_id=delivery.task_id).delete()
            return
        shortest, longest = _PAUSES[next_check]
        age = abs(time.time() - delivery.starts_at)
        pause = min(max(shortest, age / 2), longest)
        # If an event was read meanwhile, it has replaced the claim, and its urgent check must stay.
        row.filter(check_at=claimed_until).update(check_at=time.time() + pause, is_urgent=next_check is NextCheck.SOON)


def _outbox() -> QuerySet[OutboxEntry]:
    return OutboxEntry.objects.using(entries.database())


def _end_claim(claimed_until: float, locked: list[Delivery]) -> list[Delivery]:
    """Schedule the next checks of a batch: after retention for the settled deliveries, and now for the others."""
    # An event that was read meanwhile has reset `check_at`, and that urgent check must stay.
    claimed = [delivery for delivery in locked if delivery.check_at == claimed_until]
    settled = [delivery for delivery in claimed if _is_settled(delivery)]
    unsettled = [delivery for delivery in claimed if not _is_settled(delivery)]
    after_retention, _ = _PAUSES[NextCheck.AFTER_RETENTION]
    bulk.update(settled, is_urgent=False, check_at=time.time() + after_retention)
    return bulk.update(unsettled, check_at=_DUE_NOW)


def _is_settled(canceled: Delivery) -> bool:
    """Return whether a canceled delivery needs no check before its task is pruned.

    One with secrets needs further checks, which must notice an erasure.
    """
    return canceled.state == State.REVOKED and SECRECY not in (canceled.message or "")
