"""Records which tenant each of Celery's results belongs to, because a result backend has no place for that.

The *owner* of an ID is the tenant for which a result was last stored under it, or "" for a task without a tenant. Until
then, the tenants of the ID's deliveries count as its owners. An ID with no known owner is open to every tenant, like a
result that is older than the option CURRENT_TENANT.
"""

import time
from collections import defaultdict
from collections.abc import Callable, Collection
from itertools import batched

from celery import states
from celery.backends.base import Backend, DisabledBackend
from django.db import connections

from orbit_sdk.contrib.celery.models import Delivery, ResultOwner
from orbit_sdk.contrib.django.outbox import entries
from orbit_sdk.encoding.names import reference_of

IDS_PER_QUERY = 500
CHECKS_PER_ROUND = 200
_DAY = 86_400.0
_UNLIMITED_SECONDS = 30 * _DAY  # between two checks of a result that never expires


def owners_of(celery_ids: Collection[str]) -> dict[str, set[str | None]]:
    """Return the owners of the IDs that have any. None stands for a delivery whose tenant is unknown."""
    owners: dict[str, set[str | None]] = {}
    for part in batched(celery_ids, IDS_PER_QUERY, strict=False):
        by_digest = {reference_of(celery_id): celery_id for celery_id in part}
        # The deliveries are read first, because one is deleted only after its result's owner has been committed.
        found = _senders_of(by_digest)
        for digest, tenant in ResultOwner.objects.filter(pk__in=by_digest).values_list("pk", "tenant"):
            found[digest] = {tenant}
        owners |= {by_digest[digest]: tenants for digest, tenants in found.items()}
    return owners


def _senders_of(digests: Collection[str]) -> defaultdict[str, set[str | None]]:
    senders: defaultdict[str, set[str | None]] = defaultdict(set)
    for digest, tenant in Delivery.objects.filter(id_digest__in=digests).values_list("id_digest", "tenant"):
        senders[digest].add(tenant)
    return senders


def claim(backend: Backend, celery_id: str, tenant: str | None, state: str | None, forget: Callable[[], None]) -> bool:
    """Record the owner of the result that is about to be stored. Return False if the tenant may not store it.

    `tenant` is the active one. `forget` deletes an earlier owner's result, which the new owner must never read.
    """
    digest, owner = reference_of(celery_id), tenant or ""
    previous = next(iter(ResultOwner.objects.filter(pk=digest).values_list("tenant", flat=True)), None)
    if previous == owner:
        return True
    senders = _senders_of([digest])[digest]
    if owner not in senders:
        is_of_others = previous is not None or bool(senders)
        # Code without a tenant may change any result, and may revoke a tenant's task before that is sent.
        if tenant is None and (is_of_others or state == states.REVOKED):
            return True
        if is_of_others and None not in senders:
            return False
    if previous is not None:
        forget()
    can_name_target = connections[entries.database()].features.supports_update_conflicts_with_target
    ResultOwner.objects.bulk_create(
        [ResultOwner(pk=digest, celery_id=celery_id, tenant=owner, check_at=_next_check(backend))],
        update_conflicts=True,
        update_fields=["tenant", "check_at"],
        unique_fields=["id_digest"] if can_name_target else None,
    )
    return True


def prune(backend: Backend) -> bool:
    """Delete some owners whose results are gone, and return whether more may be due.

    The backend is asked, because many keep expired results.
    """
    due = list(ResultOwner.objects.filter(check_at__lte=time.time()).order_by("check_at")[:CHECKS_PER_ROUND])
    if not due:
        return False
    digests = {owner.pk for owner in due}
    kept = set(_senders_of(digests)) | {owner.pk for owner in due if _has_result(backend, owner.celery_id)}
    ResultOwner.objects.filter(pk__in=kept).update(check_at=_next_check(backend))
    ResultOwner.objects.filter(pk__in=digests - kept, check_at__lte=time.time()).delete()
    return len(due) == CHECKS_PER_ROUND


def _has_result(backend: Backend, celery_id: str) -> bool:
    if isinstance(backend, DisabledBackend):
        return False
    has_task_result = backend.get_task_meta(celery_id, cache=False)["status"] != states.PENDING
    return has_task_result or backend.restore_group(celery_id, cache=False) is not None


def _next_check(backend: Backend) -> float:
    expires_in = backend.prepare_expires(None)
    # The extra day is for backends that delete expired results in a daily job.
    return time.time() + (float(expires_in) + _DAY if expires_in else _UNLIMITED_SECONDS)
