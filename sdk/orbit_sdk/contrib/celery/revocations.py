"""Implements `revoke()`, which cancels Orbit's task and commits with the caller's transaction."""

import time
from collections.abc import Iterable

from django.db import transaction

from orbit_sdk.contrib.celery import statements
from orbit_sdk.contrib.celery.models import UNFINISHED, Delivery, Revocation
from orbit_sdk.contrib.celery.project import orbit_backend
from orbit_sdk.contrib.django.destinations import destination_of
from orbit_sdk.contrib.django.models import CANCELING
from orbit_sdk.contrib.django.outbox import entries
from orbit_sdk.contrib.django.outbox.controls import OutboxControl
from orbit_sdk.encoding.references import reference_of

KEEP_SECONDS = 3 * 3600  # as long as Celery's workers remember a revoked ID


def revoke(celery_ids: Iterable[str], signal: int) -> None:
    """`signal` is for a task that is running. With 0, it finishes."""
    backend, alias = orbit_backend(), entries.database()
    fields = {"revoked_at": time.time(), **({"signal": signal} if signal else {})}
    with transaction.atomic(using=alias):
        entries.begin_writing(alias)
        for digest in sorted(map(reference_of, celery_ids)):
            Revocation.objects.update_or_create(id_digest=digest, defaults=fields)
            unfinished = Delivery.objects.filter(id_digest=digest, state__in=UNFINISHED)
            for reference, task_id in unfinished.values_list("reference", "task_id"):
                control = OutboxControl(task_id or reference, lambda: backend.client, destination_of(backend.alias))
                control.cancel("revoked")
                if entries.with_reference(reference).filter(error_code=CANCELING).exists():  # No event will follow.
                    Delivery.objects.filter(reference=reference).update(is_urgent=True, check_at=0.0)


def find(celery_id: object) -> Revocation | None:
    return statements.find(Revocation, reference_of(str(celery_id)))


def prune() -> None:
    Revocation.objects.filter(revoked_at__lt=time.time() - KEEP_SECONDS).delete()
