"""Stores Celery's results for a batch of canceled tasks.

Storing each result alone would take a request to Orbit and a transaction. A batch reads the messages from the outbox,
stores many results per transaction, and sends `task_revoked` after each commit.
"""

from collections.abc import Sequence

from celery import Celery, signals
from celery.worker.request import Request
from django.db import connections

from orbit_sdk.client.blocking import OrbitClient
from orbit_sdk.contrib.celery import deliveries, internals, statements
from orbit_sdk.contrib.celery.messages import reference_in
from orbit_sdk.contrib.celery.models import Delivery
from orbit_sdk.contrib.celery.worker import slow_hooks
from orbit_sdk.contrib.celery.worker.commits import call_hook
from orbit_sdk.contrib.celery.worker.concealing import concealed
from orbit_sdk.contrib.celery.worker.settling import Settlement
from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.contrib.django.outbox import entries
from orbit_sdk.contrib.django.worker.failures import RestoredEntries
from orbit_sdk.encoding.jsoncodec import decode
from orbit_sdk.encoding.names import reference_of
from orbit_sdk.tasks.endings import inheriting
from orbit_sdk.worker.databases.guard import own_statements

RESULTS_PER_TRANSACTION = 50


def settle(app: Celery, client: OrbitClient, entry_ids: Sequence[int], claim: float) -> None:
    """End the waiting deliveries of these outbox entries as REVOKED. Errors of the result backend pass through.

    The synchronizer has *claimed* them by setting `check_at` to `claim`. One with another value is skipped, because
    something else has happened to its task.
    """
    _Batch(app, client, entry_ids, claim).settle()


class _Batch:
    """The dictionaries are keyed by each delivery's reference."""

    def __init__(self, app: Celery, client: OrbitClient, entry_ids: Sequence[int], claim: float) -> None:
        self._app = app
        self._client = client
        self._claim = claim
        self._connection = connections[entries.database()]
        sent = OutboxEntry.objects.using(self._connection.alias).filter(pk__in=entry_ids)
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
        references = list(self._task_ids)
        with own_statements():
            for start in range(0, len(references), RESULTS_PER_TRANSACTION):
                part = references[start : start + RESULTS_PER_TRANSACTION]
                for committed in statements.change_parts(part, self._end_locked, only_waiting=True):
                    self._finish(committed)

    def _end_locked(self, locked: list[Delivery]) -> list[Delivery]:
        """End the claimed deliveries that are in no canvas. Return all claimed ones whose messages are readable."""
        for delivery in locked:
            self._read_request_if_claimed(delivery)
        readable = [delivery for delivery in locked if delivery.reference in self._requests]
        without_canvas = [delivery for delivery in readable if not self._has_canvas(delivery)]
        deliveries.end_canceled(without_canvas, self._task_ids)
        # A result backend that calls `close_old_connections()` would undo the transaction, so `close` is disabled.
        with internals.replaced(self._connection, close=lambda: None):
            for delivery in without_canvas:
                _store_result(self._requests[delivery.reference])
        self._connection.validate_no_broken_transaction()  # Celery may have caught an error that broke it.
        return readable

    def _read_request_if_claimed(self, delivery: Delivery) -> None:
        reference = delivery.reference
        submission = decode(self._submission_texts[reference])
        is_claimed = delivery.check_at == self._claim and delivery.task_id in ("", self._task_ids[reference])
        # The payload of a sensitive task may have been erased from its entry, and then has no reference.
        if is_claimed and reference_in(submission.get("payload")) is not None:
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
                    with slow_hooks.watching(request, reference):
                        _announce(request)

    def _has_canvas(self, delivery: Delivery) -> bool:
        return _is_in_canvas(self._requests[delivery.reference])


def _is_in_canvas(request: Request) -> bool:
    """The ending of such a task may lock a chord's counter or send messages, so it needs its own transaction."""
    return bool(request.request_dict.get("chain") or request.request_dict.get("chord"))


@concealed
def _store_result(request: Request) -> None:
    context = internals.context_of(request)
    request.task.backend.mark_as_revoked(request.id, "revoked", request=context, store_result=request.store_errors)


@concealed
def _announce(request: Request) -> None:
    cause = {"terminated": False, "signum": None, "expired": False}
    call_hook(signals.task_revoked.send, request.task, request=internals.context_of(request), **cause)
