"""Revokes and purges tasks. Both cancel Orbit's task, and commit with the caller's transaction."""

import logging
import time
from collections.abc import Collection, Mapping
from functools import partial
from typing import Any

from celery import Celery, states
from celery.backends.base import DisabledBackend
from django.db import transaction
from django.db.models import Min
from kombu.utils import json as kombu_json

from orbit_sdk.contrib.celery import deliveries, inspection, statements
from orbit_sdk.contrib.celery.models import UNFINISHED, Delivery, Revocation, State
from orbit_sdk.contrib.celery.project import orbit_backend
from orbit_sdk.contrib.django.destinations import destination_of
from orbit_sdk.contrib.django.models import CANCELING
from orbit_sdk.contrib.django.outbox import entries
from orbit_sdk.contrib.django.outbox.controls import OutboxControl
from orbit_sdk.encoding.references import reference_of

_log = logging.getLogger("orbit_sdk.celery")
# A revocation applies to each call or canvas that is sent up to this long after it, however late its steps run.
KEEP_SECONDS = 3 * 3600
PURGED_PER_TRANSACTION = 100


def revoke(app: Celery, celery_ids: Collection[str], signal: int) -> None:
    """`signal` is for a task that is running. With 0, it finishes."""
    alias = entries.database()
    with transaction.atomic(using=alias):
        entries.begin_writing(alias)
        for celery_id in sorted(celery_ids, key=reference_of):
            digest, earlier = reference_of(celery_id), find(celery_id)
            fields = {"revoked_at": time.time(), "signal": signal or (earlier.signal if earlier else 0)}
            Revocation.objects.update_or_create(id_digest=digest, defaults=fields)
            unfinished = list(Delivery.objects.filter(id_digest=digest, state__in=UNFINISHED))
            for delivery in unfinished:
                _cancel(delivery, "revoked")
            if not unfinished:
                transaction.on_commit(partial(_mark_if_unsent, app, celery_id), using=alias)


def _mark_if_unsent(app: Celery, celery_id: str) -> None:
    """No worker will store the result of a later step before its turn."""
    if Delivery.objects.filter(id_digest=reference_of(celery_id)).exists():
        return
    try:
        if not isinstance(app.backend, DisabledBackend) and app.backend.get_state(celery_id) == states.PENDING:
            app.backend.mark_as_revoked(celery_id, "revoked")
    except Exception as error:  # Each result backend has its own errors, and the revocation is committed.
        _log.warning("Task %s is revoked, but its result will not say so before its turn: %r", celery_id, error)


def revoke_stamps(app: Celery, stamps: Mapping[str, Any], signal: int) -> list[str]:
    """Return the IDs of the running tasks that get `signal`."""
    alias, digests = entries.database(), _digests_of(stamps)
    with transaction.atomic(using=alias):
        entries.begin_writing(alias)
        for digest in sorted(digests):
            Revocation.objects.update_or_create(id_digest=digest, defaults={"revoked_at": time.time()})
    if not signal:
        return []
    running = [call.message for call in inspection.calls(Delivery.objects.filter(state=State.RUNNING))]
    celery_ids = [message.id for message in running if digests & _digests_of(message.headers.get("stamps") or {})]
    revoke(app, celery_ids, signal)
    return celery_ids


def _digests_of(stamps: Mapping[str, Any]) -> set[str]:
    return {
        reference_of(kombu_json.dumps(["stamp", header, value], sort_keys=True))
        for header, given in stamps.items()
        for value in (given if isinstance(given, list | tuple | set) else [given])
        if value is not None
    }


def purge(queue: str) -> int:
    """Cancel the Celery tasks that wait in a queue, and return their number."""
    alias, waiting = entries.database(), deliveries.waiting().filter(queue=queue).order_by("pk")
    if any(queue in node.queues for node in inspection.nodes()):  # Celery's worker would hold the scheduled ones.
        waiting = waiting.filter(starts_at__lte=time.time())
    references, count = list(waiting.values_list("pk", flat=True)), 0
    for start in range(0, len(references), PURGED_PER_TRANSACTION):
        with transaction.atomic(using=alias):
            entries.begin_writing(alias)
            for delivery in waiting.filter(pk__in=references[start : start + PURGED_PER_TRANSACTION]):
                if not _has_joined_started_task(delivery) and deliveries.purge(delivery):
                    _cancel(delivery, "purged")
                    count += 1
    return count


def _has_joined_started_task(delivery: Delivery) -> bool:
    """A duplicate call of a unique task waits while that task runs."""
    if delivery.message is None:
        return False
    task_id = delivery.task_id or getattr(entries.find(delivery.reference), "task_id", "")
    return bool(task_id) and Delivery.objects.filter(task_id=task_id).exclude(state=State.WAITING).exists()


def _cancel(delivery: Delivery, reason: str) -> None:
    backend, reference = orbit_backend(), delivery.reference
    OutboxControl(delivery.task_id or reference, lambda: backend.client, destination_of(backend.alias)).cancel(reason)
    if entries.with_reference(reference).filter(error_code=CANCELING).exists():  # No event will follow.
        Delivery.objects.filter(reference=reference).update(is_urgent=True, check_at=0.0)


def revoked_at(delivery: Delivery, stamps: Mapping[str, Any]) -> float | None:
    """When the delivery was last purged, or revoked by its ID or a stamp."""
    times = [deliveries.purged_at(delivery)]
    if digests := _digests_of(stamps) | ({delivery.id_digest} if delivery.may_be_revoked else set()):
        applying = Revocation.objects.filter(pk__in=digests, revoked_at__gte=delivery.origin_at - KEEP_SECONDS)
        times += applying.values_list("revoked_at", flat=True)
    return max(filter(None, times), default=None)


def find(celery_id: object) -> Revocation | None:
    revocation = statements.find(Revocation, reference_of(str(celery_id)))
    if revocation is not None and revocation.revoked_at < time.time() - KEEP_SECONDS:
        revocation.signal = 0  # It was not meant for a later task with the same ID.
    return revocation


def prune() -> None:
    """A delivery that has ended counts too, because its replay continues its chain."""
    old = Revocation.objects.filter(revoked_at__lt=time.time() - KEEP_SECONDS)
    if old.exists():
        origin_at = Delivery.objects.aggregate(first=Min("origin_at", default=time.time()))["first"]
        old.filter(revoked_at__lt=origin_at - KEEP_SECONDS).delete()
