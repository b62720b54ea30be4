"""The synchronizer: a background job that keeps Celery's results in step with Orbit's tasks.

To *settle* a delivery is to compare it with its task, and tell Celery what is missing. A round has three steps:

- It reads the endings that Orbit has recorded. It deletes the delivery of each task whose success is stored, and makes
  an urgent check due for the others.
- It settles the deliveries that are due. Routine checks, which every delivery gets at growing intervals, cover what
  has no ending, such as an outbox entry that Orbit refused.
- If many tasks were canceled at once, it stores their results as a batch.

A synchronizer *takes* a delivery by setting `check_at` to a time in the future. It stays taken while the row has that
exact value, so a new ending, which resets `check_at`, frees it. If the process dies, the check becomes due again.
"""

import logging
import threading
import time
from collections import deque
from collections.abc import Sequence
from contextlib import closing, suppress
from functools import partial
from itertools import batched

from celery import Celery, signals
from celery.worker.request import Request
from django.db.models import QuerySet

from orbit_sdk.client.blocking import OrbitClient
from orbit_sdk.client.sensitive import task_with_payload
from orbit_sdk.contract.limits import ENDINGS_MAX, HANDLERS_MAX, EndingKind
from orbit_sdk.contrib.celery import internals
from orbit_sdk.contrib.celery.messages import SECRECY, reference_in
from orbit_sdk.contrib.celery.models import Delivery, DeliveryState
from orbit_sdk.contrib.celery.storage import deliveries, result_owners, revocations, statements
from orbit_sdk.contrib.celery.worker import presence
from orbit_sdk.contrib.celery.worker.commits import call_hook, protecting_transaction
from orbit_sdk.contrib.celery.worker.concealing import concealed
from orbit_sdk.contrib.celery.worker.settling import NextCheck, Settlement
from orbit_sdk.contrib.django.defining.tenants import is_configured
from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.contrib.django.outbox import entries
from orbit_sdk.contrib.django.sharing.leases import SharedJobLease, job_name
from orbit_sdk.contrib.django.sharing.pooling import release_connections, release_pooled_connections
from orbit_sdk.contrib.django.worker.failures import RestoredEntries
from orbit_sdk.contrib.django.worker.polling import in_turn, poll
from orbit_sdk.encoding.jsoncodec import decode
from orbit_sdk.encoding.names import reference_of
from orbit_sdk.errors import NotFound
from orbit_sdk.states import EventType, TaskState
from orbit_sdk.tasks import endings
from orbit_sdk.tasks.endings import READS_PER_CONFIRMATION, Ending, inheriting
from orbit_sdk.worker.databases.guard import own_statements

_log = logging.getLogger("orbit_sdk.celery")
IDLE_SECONDS = 1.0  # between two rounds, if the last one found no ending
BUSY_SECONDS = 0.5  # if it found some, so that they gather into fewer requests
URGENT_PER_ROUND = 50
ROUTINE_PER_ROUND = 25
ROUTINE_SECONDS = 10.0  # between two rounds of routine checks, so that a large backlog costs little
BATCH_SECONDS = 300.0  # after which a batch that lost its process is settled one by one
SLOWED_SECONDS = 1.0  # between two rounds, while new tasks wait for the relay to deliver a mass cancel
PRUNE_SECONDS = 3600.0
TAKEN_SECONDS = 20.0  # after which a check that failed, or lost its process, is repeated
DAY = 86_400.0
_MAY_NOT_HAVE_RUN = (TaskState.CANCELED, TaskState.EXPIRED)
_DUE_NOW = 0.0
# The bounds of the time until the next check, in seconds. Within them, it grows with the delivery's age.
_PAUSES = {
    NextCheck.SOON: (0.5, 30.0),
    NextCheck.ROUTINE: (60.0, DAY),
    NextCheck.AFTER_RETENTION: (31 * DAY, 31 * DAY),
    NextCheck.UNTIL_ERASED: (1.0, 1800.0),
}

RESULTS_PER_TRANSACTION = 50


class Synchronizer:
    """A lease on this job lets one worker at a time run the rounds, but it is safe if several do."""

    def __init__(self, app: Celery, client: OrbitClient) -> None:
        self._app = app
        self._client = client
        self._lease = SharedJobLease(lambda: job_name("celery", client.credentials, app.tasks))
        self._routine_at = 0.0
        self._prune_at = 0.0
        self._prune_owners_at = 0.0
        self._foreign: list[str] = []  # the names of the tasks whose endings are left to other synchronizers
        # Each batch has the IDs of its outbox entries by reference, and the `check_at` with which it is taken.
        self._batches: deque[tuple[dict[str, int], float]] = deque()

    def run(self, stopping: threading.Event) -> None:
        next_round = partial(self._run_round_or_stand_by, stopping)
        with closing(self._lease):
            poll(
                stopping,
                next_round,
                "update Celery's results",
                release=release_pooled_connections,
                shares_connection=True,
            )

    def _run_round_or_stand_by(self, stopping: threading.Event) -> float:
        pause = in_turn(self._lease, partial(self._run_round, stopping))
        # No other process knows the batches that this one has taken, so it finishes them without the lease.
        if self._lease.is_standby and self._settle_batch():
            return 0.0
        return pause

    def _run_round(self, stopping: threading.Event) -> float:
        ending_count = self._read_endings()
        has_more_checks = self._settle_due(stopping)
        is_behind = has_more_checks or bool(self._batches) or ending_count == ENDINGS_MAX
        # New tasks wait in the outbox behind a mass cancel. This job slows down, so that the relay finishes sooner.
        must_slow_down = bool(self._batches) and revocations.is_relay_behind()
        # The queue lengths that Celery reports include a canceled task until its ending is read. To correct them soon,
        # all endings are read before the slow work on a batch begins.
        if ending_count < ENDINGS_MAX:
            self._settle_batch()
        if must_slow_down:
            return SLOWED_SECONDS
        if is_behind:
            return 0.0
        return BUSY_SECONDS if ending_count else IDLE_SECONDS

    def catch_up(self) -> None:
        """Work until nothing urgent is left. A `--burst` worker calls this instead of `run`."""
        never_stopping = threading.Event()
        while self._read_endings() == ENDINGS_MAX or self._settle_batch() or self._settle_due(never_stopping):
            pass

    def _read_endings(self) -> int:
        """Handle and confirm one page of endings, and return its length."""
        page = endings.watch(self._client, EndingKind.CELERY, skipped_handlers=self._foreign)
        if not page:
            return 0
        never_begun = self._handle_endings(page)
        # If a task has run although this code lacks it, its endings belong to another project or release, and stay
        # unconfirmed.
        have_run = {ending.handler for ending in page if ending.state not in _MAY_NOT_HAVE_RUN}
        self._foreign += sorted(have_run.difference(self._app.tasks))[: HANDLERS_MAX - len(self._foreign)]
        own = [ending for ending in page if ending.handler not in self._foreign]
        endings.confirm(self._client, [ending for ending in own if ending.task_id not in never_begun])
        for task_ids in batched(sorted(never_begun), READS_PER_CONFIRMATION, strict=False):
            _check_now({reference for task_id in task_ids if (reference := self._reference_of(task_id))})
            endings.confirm(self._client, [ending for ending in own if ending.task_id in task_ids])
        return len(page)

    def _handle_endings(self, page: Sequence[Ending]) -> set[str]:
        """Return the IDs of the tasks that are left, because they ended before any attempt linked their delivery."""
        latest = {ending.task_id: ending for ending in sorted(page, key=lambda ending: int(ending.revision))}
        canceled_task_ids = {ending.task_id for ending in latest.values() if ending.event_type is EventType.CANCELED}
        if len(canceled_task_ids) >= revocations.BATCH_MIN:
            for task_id in self._add_batch(canceled_task_ids):
                del latest[task_id]
        agreeing_references: set[str] = set()
        references_to_check: set[str] = set()
        linked_task_ids: set[str] = set()
        linked = Delivery.objects.filter(task_id__in=latest).values_list("reference", "task_id", "state")
        for reference, task_id, state in linked:
            linked_task_ids.add(task_id)
            has_succeeded = latest[task_id].state is TaskState.SUCCEEDED
            if has_succeeded and state in (DeliveryState.SUCCESS, DeliveryState.IGNORED):
                agreeing_references.add(reference)
            else:
                references_to_check.add(reference)
        if agreeing_references:
            statements.delete(agreeing_references)
        _check_now(references_to_check)
        # A task that has succeeded has had an attempt.
        unlinked = latest.keys() - linked_task_ids
        return {task_id for task_id in unlinked if latest[task_id].event_type is not EventType.SUCCEEDED}

    def _add_batch(self, task_ids: set[str]) -> set[str]:
        """Remove canceled tasks from their queues, and take their deliveries as a batch for `_settle_batch`.

        Return the IDs of the tasks that need no check of their own.
        """
        rows = _outbox().filter(task_id__in=task_ids).values_list("pk", "key", "task_id", named=True)
        entry_by_reference = {reference_of(row.key): row for row in rows}
        taken_until = time.time() + BATCH_SECONDS
        handled_task_ids = {row.task_id for row in entry_by_reference.values()}

        def take_waiting(locked: list[Delivery]) -> list[Delivery]:
            waiting = []
            for delivery in locked:
                canceled_id = entry_by_reference[delivery.reference].task_id
                # A delivery that has moved on to a replay, is running or has ended otherwise needs a check of its own.
                is_same_task = delivery.task_id in ("", canceled_id)
                if is_same_task and delivery.state == DeliveryState.WAITING and not delivery.has_ended:
                    waiting.append(delivery)
                elif not (is_same_task and _is_settled(delivery)):
                    handled_task_ids.discard(canceled_id)
            deliveries.leave_queue(waiting)
            return statements.update_many(waiting, is_urgent=True, check_at=taken_until)

        taken = statements.change_many(entry_by_reference, take_waiting)
        if taken:
            entry_ids = {delivery.reference: entry_by_reference[delivery.reference].pk for delivery in taken}
            self._batches.append((entry_ids, taken_until))
        return handled_task_ids

    def _settle_batch(self) -> bool:
        """Settle the oldest batch, and return whether there was one."""
        if not self._batches:
            return False
        entry_ids, taken_until = self._batches.popleft()
        try:
            _Batch(self._app, self._client, list(entry_ids.values()), taken_until).settle()
        except Exception, SystemExit:  # Backends can raise anything.
            _log.exception("Celery's results of some canceled tasks will be updated one by one.")
            release_connections()
        statements.change_many(entry_ids, partial(_schedule_checks, taken_until))
        return True

    def _reference_of(self, task_id: str) -> str | None:
        """Return the reference of an unlinked delivery, which only the task's payload has."""
        with suppress(NotFound):  # The task was pruned.
            return reference_in(task_with_payload(self._client, task_id).payload)
        return None

    def _settle_due(self, stopping: threading.Event) -> bool:
        """Settle some of the deliveries that are due, and return whether more checks may be urgent."""
        due = Delivery.objects.filter(check_at__lte=time.time()).order_by("check_at").values_list("pk", "check_at")
        # For `is_urgent=True`, Django would write no comparison, and SQLite would not use the index.
        due_checks = list(due.filter(is_urgent__in=[True])[:URGENT_PER_ROUND])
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
        self._prune_owners()
        return is_behind

    def _prune_owners(self) -> None:
        if time.monotonic() >= self._prune_owners_at and is_configured():
            self._prune_owners_at = time.monotonic() + PRUNE_SECONDS
            if result_owners.prune(self._app.backend):
                self._prune_owners_at = 0.0

    def _settle_delivery(self, reference: str, check_at: float) -> None:
        row = Delivery.objects.filter(reference=reference)
        taken_until = time.time() + TAKEN_SECONDS
        is_taken = row.filter(check_at=check_at).update(check_at=taken_until)
        if not is_taken:
            return
        delivery = row.first()
        if delivery is None:
            return
        try:
            next_check = Settlement(self._app, self._client, delivery).run()
        except Exception, SystemExit:  # Hooks and backends can raise anything, and other tasks must not wait.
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
        # If an ending was read meanwhile, it has freed the delivery, and its urgent check must stay.
        row.filter(check_at=taken_until).update(check_at=time.time() + pause, is_urgent=next_check is NextCheck.SOON)


def _check_now(references: set[str]) -> None:
    statements.change_many(references, partial(statements.update_many, is_urgent=True, check_at=_DUE_NOW))


def _outbox() -> QuerySet[OutboxEntry]:
    return OutboxEntry.objects.using(entries.database())


def _schedule_checks(taken_until: float, locked: list[Delivery]) -> list[Delivery]:
    """Schedule the next checks of a batch: after retention for the settled deliveries, and now for the others."""
    taken = [delivery for delivery in locked if delivery.check_at == taken_until]
    settled = [delivery for delivery in taken if _is_settled(delivery)]
    unsettled = [delivery for delivery in taken if not _is_settled(delivery)]
    after_retention, _ = _PAUSES[NextCheck.AFTER_RETENTION]
    statements.update_many(settled, is_urgent=False, check_at=time.time() + after_retention)
    return statements.update_many(unsettled, check_at=_DUE_NOW)


def _is_settled(canceled: Delivery) -> bool:
    """Whether Celery knows of the cancel, so that the delivery needs no check before its retention ends.

    One that stores a sensitive message still needs checks, which delete it once Orbit has erased the payload.
    """
    return canceled.state == DeliveryState.REVOKED and SECRECY not in (canceled.message or "")


class _Batch:
    """Stores Celery's results for many canceled tasks. The dictionaries are keyed by each delivery's reference.

    Storing each result alone would take a request to Orbit and a transaction. A batch reads the messages from the
    outbox, stores many results per transaction, and sends `task_revoked` after each commit.
    """

    def __init__(self, app: Celery, client: OrbitClient, entry_ids: Sequence[int], taken_until: float) -> None:
        self._app = app
        self._client = client
        self._taken_until = taken_until
        sent = _outbox().filter(pk__in=entry_ids)
        columns = ("key", "task_id", "request", "created_at")
        rows = {reference_of(row.key): row for row in sent.values_list(*columns, named=True)}
        # After a restore of Orbit's database, a task that a cancel sends, such as an errback, may already have run.
        restored = RestoredEntries(client)
        self._restore_tokens = {
            reference: restored.token_of(row.request, row.created_at) for reference, row in rows.items()
        }
        self._task_ids = {reference: row.task_id for reference, row in rows.items()}
        self._submission_texts = {reference: row.request for reference, row in rows.items()}
        self._requests: dict[str, Request] = {}

    def settle(self) -> None:
        """End the waiting deliveries as REVOKED. Errors of the result backend pass through.

        One whose `check_at` is no longer `taken_until` is skipped, because something else has happened to its task.
        """
        with own_statements():
            for part in batched(self._task_ids, RESULTS_PER_TRANSACTION, strict=False):
                for committed in statements.change_parts(part, self._end_locked, only_waiting=True):
                    self._finish(committed)

    def _end_locked(self, locked: list[Delivery]) -> list[Delivery]:
        """End the taken deliveries that are in no canvas. Return all taken ones whose messages are readable."""
        for delivery in locked:
            self._read_request_if_taken(delivery)
        readable = [delivery for delivery in locked if delivery.reference in self._requests]
        without_canvas = [delivery for delivery in readable if not self._has_canvas(delivery)]
        deliveries.end_canceled(without_canvas, self._task_ids)
        with protecting_transaction():
            for delivery in without_canvas:
                _store_result(self._requests[delivery.reference])
        return readable

    def _read_request_if_taken(self, delivery: Delivery) -> None:
        reference = delivery.reference
        submission = decode(self._submission_texts[reference])
        is_taken = delivery.check_at == self._taken_until and delivery.task_id in ("", self._task_ids[reference])
        # The payload of a sensitive task may have been erased from its entry, and then has no reference.
        if is_taken and reference_in(submission.get("payload")) is not None:
            self._requests[reference] = Settlement(self._app, self._client, delivery).request_in(submission)

    def _finish(self, committed: list[Delivery]) -> None:
        # Ending a task in a canvas can raise an error. Those tasks come last, so the others still get their signals.
        for delivery in sorted(committed, key=self._has_canvas):
            reference = delivery.reference
            request = self._requests.pop(reference)
            with inheriting(self._restore_tokens[reference]):
                if _is_in_canvas(request):
                    Settlement(self._app, self._client, delivery).run_canceled(self._task_ids[reference], request)
                else:
                    with presence.watching_hooks(request, reference):
                        _announce(request)

    def _has_canvas(self, delivery: Delivery) -> bool:
        return _is_in_canvas(self._requests[delivery.reference])


def _is_in_canvas(request: Request) -> bool:
    """Whether the task is in a chain or chord.

    Ending such a task may lock a chord's counter or send messages, so it needs its own transaction.
    """
    return bool(request.request_dict.get("chain") or request.request_dict.get("chord"))


@concealed
def _store_result(request: Request) -> None:
    context = internals.context_of(request)
    request.task.backend.mark_as_revoked(request.id, "revoked", request=context, store_result=request.store_errors)


@concealed
def _announce(request: Request) -> None:
    cause = {"terminated": False, "signum": None, "expired": False}
    call_hook(signals.task_revoked.send, request.task, request=internals.context_of(request), **cause)
