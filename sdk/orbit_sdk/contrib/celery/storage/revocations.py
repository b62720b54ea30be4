"""Revokes and purges Celery tasks. Both cancel Orbit's task through the outbox, in the caller's transaction.

A cancel alone is not enough for a revoke. The ID may belong to a later step of a chain, which has not been sent yet. So
a revoke also stores a `Revocation`, and every attempt looks for one before it starts. The synchronizer reports the
canceled tasks later. While a tenant is active, only its tasks are affected.
"""

import logging
import math
import time
from collections.abc import Collection, Mapping
from functools import partial
from itertools import batched
from typing import Any

from celery import Celery, states
from celery.backends.base import DisabledBackend
from django.db import connections, transaction
from django.db.models import Min, Q, QuerySet
from kombu.utils import json as kombu_json

from orbit_sdk.contract.outbox import tree_cancels
from orbit_sdk.contract.outbox.commands import CANCELS_MAX
from orbit_sdk.contrib.celery import tenants
from orbit_sdk.contrib.celery.models import UNFINISHED, Delivery, DeliveryState, Revocation
from orbit_sdk.contrib.celery.project import orbit_backend
from orbit_sdk.contrib.celery.storage import deliveries, inspection, stages, statements
from orbit_sdk.contrib.celery.storage.statements import read_committed
from orbit_sdk.contrib.django.models import OutboxCommand, OutboxState
from orbit_sdk.contrib.django.outbox import clock, controls, entries
from orbit_sdk.contrib.django.sharing.destinations import destination_of
from orbit_sdk.encoding.names import reference_of

_log = logging.getLogger("orbit_sdk.celery")
# A revocation applies to a call that is sent up to this long after the revoke. For a step of a canvas, what counts is
# when the canvas was sent (`Delivery.origin_at`).
KEEP_SECONDS = 3 * 3600
# This many cancels are a batch. Its unsent entries are left to the relay at first, and the synchronizer reads its
# messages from the outbox instead of asking Orbit. That read has no index, so for fewer cancels it is slower.
BATCH_MIN = 20
RELAY_SECONDS = 60.0  # how long the synchronizer leaves a batch of unsent tasks to the relay


def revoke(app: Celery, celery_ids: Collection[str], signal: int) -> None:
    """Revoke these IDs. Running tasks get `signal`, or finish if it is 0."""
    alias = entries.database()
    # Concurrent revokes lock their rows in the same order, that of the digests, so that they cannot deadlock.
    ordered = sorted(set(celery_ids), key=reference_of)
    with read_committed():
        entries.begin_writing(alias)
        for part in batched(ordered, CANCELS_MAX, strict=False):
            _revoke_part(app, part, signal, alias)


def _revoke_part(app: Celery, celery_ids: Collection[str], signal: int, alias: str) -> None:
    by_digest = {reference_of(celery_id): celery_id for celery_id in celery_ids}
    _record(by_digest, signal)
    with_these_ids = tenants.visible(Delivery.objects.filter(id_digest__in=by_digest)).only(
        "id_digest", "state", "task_id"
    )
    unfinished = [delivery for delivery in with_these_ids if delivery.state in UNFINISHED]
    _cancel(unfinished, "revoked")
    # Canceling a call that has joined a task may leave that task running. No ending would then alert the synchronizer,
    # so it is told to check these deliveries now. `is_urgent` tells it that a change is likely.
    may_have_joined = with_these_ids.filter(state=DeliveryState.WAITING, message__isnull=False).values_list(
        "pk", flat=True
    )
    statements.change_many(list(may_have_joined), partial(statements.update_many, is_urgent=True, check_at=0.0))
    # Each remaining ID has either ended already, or has not been sent yet.
    other_digests = by_digest.keys() - {delivery.id_digest for delivery in unfinished}
    if other_digests:
        other_ids = [by_digest[digest] for digest in other_digests]
        transaction.on_commit(partial(_mark_unsent, app, other_ids), using=alias)


def _record(digests: Collection[str], signal: int) -> None:
    """Insert or renew a `Revocation` for each ID's or stamp's digest. A `signal` of 0 keeps a recent signal."""
    now, features = clock.now_seconds(entries.database()), connections[entries.database()].features
    tenant = tenants.current_scope().tenant
    # This maps each row's primary key to its `subject`. Without a tenant, the key is the digest, and there is no
    # subject. With one, the key includes the tenant, and the digest becomes the subject.
    subjects: dict[str, str | None] = dict.fromkeys(digests)
    if tenant is not None:
        subjects = {reference_of(kombu_json.dumps(["tenant", tenant, digest])): digest for digest in digests}
    earlier = Revocation.objects.filter(pk__in=subjects)
    recent_signals = {row.pk: row.signal for row in earlier if row.revoked_at >= now - KEEP_SECONDS}
    rows = [
        Revocation(pk=key, signal=signal or recent_signals.get(key, 0), revoked_at=now, tenant=tenant, subject=subject)
        for key, subject in sorted(subjects.items(), key=lambda item: item[1] or item[0])
    ]
    Revocation.objects.bulk_create(
        rows,
        update_conflicts=True,
        update_fields=["signal", "revoked_at"],
        unique_fields=["id_digest"] if features.supports_update_conflicts_with_target else None,
    )


def _mark_unsent(app: Celery, celery_ids: Collection[str]) -> None:
    """Store REVOKED for the unsent IDs now, because a worker would do so only after they are sent."""
    by_digest = {reference_of(celery_id): celery_id for celery_id in celery_ids}
    sent_digests = Delivery.objects.filter(id_digest__in=by_digest).values_list("id_digest", flat=True)
    for digest in by_digest.keys() - set(sent_digests):
        _mark_if_pending(app, by_digest[digest])


def _mark_if_pending(app: Celery, celery_id: str) -> None:
    try:
        if not isinstance(app.backend, DisabledBackend) and app.backend.get_state(celery_id) == states.PENDING:
            app.backend.mark_as_revoked(celery_id, "revoked")
    except Exception as error:  # Each result backend has its own errors, and the revocation is committed.
        _log.warning("Task %s is revoked, but its result will not say so before its turn: %r", celery_id, error)


def revoke_stamps(app: Celery, stamps: Mapping[str, Any], signal: int) -> list[str]:
    """Record the stamps as revoked. With a `signal`, also revoke their running tasks, and return their IDs."""
    alias, digests = entries.database(), _digests_of(stamps)
    with read_committed():
        entries.begin_writing(alias)
        _record(digests, signal=0)
    if not signal:
        return []
    running_deliveries = tenants.visible(Delivery.objects.filter(state=DeliveryState.RUNNING))
    running = [call.message for call in inspection.calls(running_deliveries)]
    celery_ids = [message.id for message in running if digests & _digests_of(message.headers.get("stamps") or {})]
    revoke(app, celery_ids, signal)
    return celery_ids


def _digests_of(stamps: Mapping[str, Any]) -> set[str]:
    digests = set()
    for header, value_or_values in stamps.items():
        values = value_or_values if isinstance(value_or_values, list | tuple | set) else [value_or_values]
        for value in values:
            if value is not None:
                digests.add(reference_of(kombu_json.dumps(["stamp", header, value], sort_keys=True)))
    return digests


def purge(queue: str) -> int:
    # This is the order in which workers take them.
    waiting = tenants.visible(deliveries.waiting()).filter(queue=queue).order_by("starts_at")
    now, due_by = clock.now_seconds(entries.database()), math.inf
    # With a broker, a running worker fetches the tasks with an ETA early, so a purge does not reach them. To match
    # that, only due tasks are purged while a worker serves the queue.
    if any(queue in node.queues for node in inspection.nodes(now)):
        due_by = now
        waiting = waiting.filter(starts_at__lte=due_by)

    def purge_locked(locked: list[Delivery]) -> list[Delivery]:
        joined_references = _joined_started_tasks(locked)
        due = [delivery for delivery in locked if delivery.starts_at <= due_by]
        purged = deliveries.purge([delivery for delivery in due if delivery.reference not in joined_references], now)
        _cancel(purged, "purged")
        return purged

    references = list(waiting.values_list("pk", flat=True))
    parts = batched(references, CANCELS_MAX, strict=False)
    return sum(len(statements.change_many(part, purge_locked, only_waiting=True)) for part in parts)


def _joined_started_tasks(waiting: list[Delivery]) -> set[str]:
    """Return the references of the deliveries that have joined a task which has started.

    Such a delivery stays WAITING while the shared task runs, and a purge must not cancel that task.
    """
    task_ids = {delivery.reference: delivery.task_id for delivery in waiting if delivery.message is not None}
    entry_by_reference = controls.find_entries([reference for reference, task_id in task_ids.items() if not task_id])
    task_ids |= {reference: entry.task_id for reference, entry in entry_by_reference.items()}
    with_these_tasks = Delivery.objects.filter(task_id__in=set(task_ids.values()) - {""})
    started_task_ids = set(with_these_tasks.exclude(state=DeliveryState.WAITING).values_list("task_id", flat=True))
    return {reference for reference, task_id in task_ids.items() if task_id in started_task_ids}


def _cancel(unfinished: list[Delivery], reason: str) -> None:
    payload = tree_cancels.payload_of(reason, one_call=True, require_unfinished=True)
    for batch in batched(unfinished, CANCELS_MAX, strict=False):  # Any number of calls can share an ID.
        found = controls.find_entries([delivery.reference for delivery in batch])
        part = [_target_of(delivery, found.get(delivery.reference)) for delivery in batch]
        entry_by_target = {target: found[target] for target in part if target in found}
        # An unsent entry may never become a task, and then causes no ending that the synchronizer would notice. So its
        # delivery is checked at once, or for many entries later, so that the relay can deal with them first.
        unsent = [reference for reference, entry in entry_by_target.items() if entry.state != OutboxState.SENT]
        check_at = 0.0 if len(unsent) < BATCH_MIN else clock.now_seconds(entries.database()) + RELAY_SECONDS
        statements.change_many(unsent, partial(statements.update_many, is_urgent=True, check_at=check_at))
        entry_or_none = {target: entry_by_target.get(target) for target in part}
        controls.store_cancels(entry_or_none, payload, destination_of(orbit_backend().alias))


def _target_of(delivery: Delivery, entry: controls.EntryState | None) -> str:
    """Return what to cancel: the call's reference, which spares other calls that share the task.

    If the entry is gone or names another task, as after a replay, only the task's ID finds it.
    """
    leads_to_task = entry is not None and entry.task_id == delivery.task_id
    return delivery.reference if leads_to_task or not delivery.task_id else delivery.task_id


def is_relay_behind() -> bool:
    """Whether more commands are due than fit into one request."""
    own = OutboxCommand.objects.using(entries.database()).filter(destination=destination_of(orbit_backend().alias))
    due = own.filter(state=OutboxState.PENDING, next_attempt_at__lte=clock.now_expression(own.db))
    return due[CANCELS_MAX:].exists()


def revoked_at(delivery: Delivery, stamps: Mapping[str, Any]) -> float | None:
    """Return when the delivery was last purged, or revoked by its ID or `stamps`, or None."""
    times = [stages.purged_at(delivery)]
    digests = _digests_of(stamps)
    if delivery.may_be_revoked:
        digests.add(delivery.id_digest)
    if digests:
        applying = _revocations_of(digests, delivery.tenant).filter(revoked_at__gte=delivery.origin_at - KEEP_SECONDS)
        times += applying.values_list("revoked_at", flat=True)
    return max(filter(None, times), default=None)


def find(celery_id: object, tenant: str | None) -> Revocation | None:
    """Return the ID's revocation, preferring one with a signal."""
    found = list(_revocations_of([reference_of(str(celery_id))], tenant))
    for revocation in found:
        if revocation.revoked_at < time.time() - KEEP_SECONDS:
            revocation.signal = 0  # An expired signal was not meant for a later task with the same ID.
    return max(found, key=lambda revocation: (bool(revocation.signal), revocation.revoked_at), default=None)


def _revocations_of(digests: Collection[str], tenant: str | None) -> QuerySet[Revocation]:
    applies = Q(pk__in=digests)  # those that were made while no tenant was active
    if tenant is None:  # The task may belong to any tenant.
        applies |= Q(subject__in=digests)
    elif tenant:
        applies |= Q(subject__in=digests) & tenants.owned_by(tenant)
    return Revocation.objects.filter(applies)


def prune() -> None:
    """Delete the revocations that are too old to apply to any delivery.

    The oldest delivery decides, even if it has ended. Its task can still be replayed, and would then send the rest of
    its chain, which may contain a revoked step.
    """
    old = Revocation.objects.filter(revoked_at__lt=time.time() - KEEP_SECONDS)
    if old.exists():
        origin_at = Delivery.objects.aggregate(first=Min("origin_at", default=time.time()))["first"]
        old.filter(revoked_at__lt=origin_at - KEEP_SECONDS).delete()
