"""Revokes and purges tasks. Both cancel Orbit's task, and commit with the caller's transaction."""

import logging
import math
import time
from collections.abc import Collection, Mapping
from functools import partial
from typing import Any

from celery import Celery, states
from celery.backends.base import DisabledBackend
from django.db import connections, transaction
from django.db.models import Min
from django.utils import timezone
from kombu.utils import json as kombu_json

from orbit_sdk.contrib.celery import bulk, deliveries, inspection, stages, statements
from orbit_sdk.contrib.celery.isolation import read_committed
from orbit_sdk.contrib.celery.models import UNFINISHED, Delivery, Revocation, State
from orbit_sdk.contrib.celery.project import orbit_backend
from orbit_sdk.contrib.django.destinations import destination_of
from orbit_sdk.contrib.django.models import OutboxCommand, OutboxState
from orbit_sdk.contrib.django.outbox import cancels, entries
from orbit_sdk.encoding.references import reference_of
from orbit_sdk.shared.outbox.commands import CANCELS_MAX

_log = logging.getLogger("orbit_sdk.celery")
# A revocation applies to each call or canvas that is sent up to this long after it, however late its steps run.
KEEP_SECONDS = 3 * 3600
BATCH_MIN = 20  # The outbox has no index of task IDs, so for fewer cancels the follower asks Orbit about each.
RELAY_SECONDS = 60.0  # how long the follower leaves a batch of unsent tasks to the relay


def revoke(app: Celery, celery_ids: Collection[str], signal: int) -> None:
    """`signal` is for a task that is running. With 0, it finishes."""
    alias, ordered = entries.database(), sorted(set(celery_ids), key=reference_of)
    with read_committed():
        entries.begin_writing(alias)
        for start in range(0, len(ordered), CANCELS_MAX):
            by_digest = {reference_of(celery_id): celery_id for celery_id in ordered[start : start + CANCELS_MAX]}
            _record(by_digest, signal)
            found = Delivery.objects.filter(id_digest__in=by_digest).only("id_digest", "state", "task_id")
            unfinished = [delivery for delivery in found if delivery.state in UNFINISHED]
            _cancel(unfinished, "revoked")
            if others := [by_digest[digest] for digest in by_digest.keys() - {one.id_digest for one in unfinished}]:
                transaction.on_commit(partial(_mark_unsent, app, others), using=alias)


def _record(digests: Collection[str], signal: int) -> None:
    """Without a signal, a revocation keeps that of a recent one."""
    now, features = time.time(), connections[entries.database()].features
    earlier = Revocation.objects.filter(pk__in=digests)
    signals = {one.pk: one.signal for one in earlier if one.revoked_at >= now - KEEP_SECONDS}
    Revocation.objects.bulk_create(
        [Revocation(id_digest=one, signal=signal or signals.get(one, 0), revoked_at=now) for one in sorted(digests)],
        update_conflicts=True,
        update_fields=["signal", "revoked_at"],
        unique_fields=["id_digest"] if features.supports_update_conflicts_with_target else None,
    )


def _mark_unsent(app: Celery, celery_ids: Collection[str]) -> None:
    """No worker will store the result of a later step before its turn."""
    by_digest = {reference_of(celery_id): celery_id for celery_id in celery_ids}
    sent = Delivery.objects.filter(id_digest__in=by_digest).values_list("id_digest", flat=True)
    for digest in by_digest.keys() - set(sent):
        _mark_if_pending(app, by_digest[digest])


def _mark_if_pending(app: Celery, celery_id: str) -> None:
    try:
        if not isinstance(app.backend, DisabledBackend) and app.backend.get_state(celery_id) == states.PENDING:
            app.backend.mark_as_revoked(celery_id, "revoked")
    except Exception as error:  # Each result backend has its own errors, and the revocation is committed.
        _log.warning("Task %s is revoked, but its result will not say so before its turn: %r", celery_id, error)


def revoke_stamps(app: Celery, stamps: Mapping[str, Any], signal: int) -> list[str]:
    """Return the IDs of the running tasks that get `signal`."""
    alias, digests = entries.database(), _digests_of(stamps)
    with read_committed():
        entries.begin_writing(alias)
        _record(digests, 0)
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
    waiting, due_by = deliveries.waiting().filter(queue=queue).order_by("starts_at"), math.inf  # as workers take them
    if any(queue in node.queues for node in inspection.nodes()):  # Celery's worker would hold the scheduled ones.
        due_by = time.time()
        waiting = waiting.filter(starts_at__lte=due_by)

    def purge_locked(locked: list[Delivery]) -> list[Delivery]:
        joined = _joined_started_tasks(locked)
        purged = deliveries.purge([one for one in locked if one.starts_at <= due_by and one.reference not in joined])
        _cancel(purged, "purged")
        return purged

    references = list(waiting.values_list("pk", flat=True))
    parts = (references[start : start + CANCELS_MAX] for start in range(0, len(references), CANCELS_MAX))
    return sum(len(bulk.change(part, purge_locked, only_waiting=True)) for part in parts)


def _joined_started_tasks(waiting: list[Delivery]) -> set[str]:
    """The references of the duplicate calls of unique tasks, which wait while those tasks run."""
    task_ids = {one.reference: one.task_id for one in waiting if one.message is not None}
    sent = cancels.find_entries([reference for reference, task_id in task_ids.items() if not task_id])
    task_ids |= {reference: entry.task_id for reference, entry in sent.items()}
    sharing = Delivery.objects.filter(task_id__in=set(task_ids.values()) - {""})
    started = set(sharing.exclude(state=State.WAITING).values_list("task_id", flat=True))
    return {reference for reference, task_id in task_ids.items() if task_id in started}


def _cancel(unfinished: list[Delivery], reason: str) -> None:
    targets = [delivery.task_id or delivery.reference for delivery in unfinished]
    for start in range(0, len(targets), CANCELS_MAX):  # Any number of calls can share an ID.
        part = targets[start : start + CANCELS_MAX]
        found = cancels.find_entries(part)
        # No event follows if Orbit refuses the placeholder of an unsent entry.
        unsent = [reference for reference, entry in found.items() if entry.state != OutboxState.SENT]
        check_at = 0.0 if len(unsent) < BATCH_MIN else time.time() + RELAY_SECONDS
        bulk.change(unsent, partial(bulk.update, is_urgent=True, check_at=check_at))
        cancels.store({target: found.get(target) for target in part}, reason, destination_of(orbit_backend().alias))


def is_relay_behind() -> bool:
    """Whether more commands are due than the relay delivers in one round."""
    own = OutboxCommand.objects.using(entries.database()).filter(destination=destination_of(orbit_backend().alias))
    return own.filter(state=OutboxState.PENDING, next_attempt_at__lte=timezone.now())[CANCELS_MAX:].exists()


def revoked_at(delivery: Delivery, stamps: Mapping[str, Any]) -> float | None:
    """When the delivery was last purged, or revoked by its ID or a stamp."""
    times = [stages.purged_at(delivery)]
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
