"""A tag on a fifth of the tasks and on as many sent outbox entries, for a project that reads Orbit's tables."""

from collections.abc import Iterator
from functools import partial

from django.db import connection, transaction
from django.utils import timezone

from bench.admin_pages.growth import Case, _large_tag
from bench.admin_pages.growth._large_tag import APPLICATION, LARGE_TAG, NAMESPACE, SMALL_TAG
from orbit_sdk.contrib.django import task
from orbit_sdk.contrib.django.backend import OrbitBackend
from orbit_sdk.contrib.django.models import OutboxCommand, OutboxEntry, OutboxState, OutboxTag
from orbit_sdk.contrib.django.outbox.entries import digest_of
from orbit_sdk.encoding.names import reference_of

_BATCH_ENTRIES = 5000


@task
def export() -> None: ...


@task
def unused() -> None: ...


def cases() -> Iterator[Case]:
    _add_sent_entries(_large_tag.add().tasks)
    backend = OrbitBackend("default", {"OPTIONS": {"NODE": {"APPLICATION": APPLICATION, "NAMESPACE": NAMESPACE}}})
    searches = {"task=export": {"task": export}, "task=unused": {"task": unused}}
    searches |= {f'status="{status}"': {"status": status} for status in ("RUNNING", "FAILED")}
    for tag in (SMALL_TAG, LARGE_TAG):
        for name, filters in searches.items():
            yield Case(f'find_results(tag="{tag}", {name})', partial(_found, backend, tag, **filters))
        yield Case(f'cancel_all(tag="{tag}")', partial(_cancels, backend, tag))


def _found(backend: OrbitBackend, tag: str, **filters: object) -> int:
    return len(backend.find_results(tag=tag, **filters))


def _cancels(backend: OrbitBackend, tag: str) -> int:
    with transaction.atomic():
        backend.cancel_all(tag=tag)
        count = OutboxCommand.objects.filter(action=OutboxCommand.Action.CANCEL).count()
        transaction.set_rollback(True)
    return count


@transaction.atomic
def _add_sent_entries(count: int) -> None:
    digest, now = reference_of(LARGE_TAG), timezone.now()
    if OutboxTag.objects.filter(digest=digest).exists():
        return
    common = {"request": "{}", "state": OutboxState.SENT, "next_attempt_at": now, "created_at": now, "updated_at": now}
    for first in range(0, count, _BATCH_ENTRIES):
        keys = [f"{LARGE_TAG}:{number}" for number in range(first, min(count, first + _BATCH_ENTRIES))]
        entries = [OutboxEntry(key=key, key_digest=digest_of(key), task_id=reference_of(key), **common) for key in keys]
        OutboxEntry.objects.bulk_create(entries)
        OutboxTag.objects.bulk_create(OutboxTag(digest=digest, entry_id=entry.pk) for entry in entries)
    if connection.vendor == "postgresql":
        connection.cursor().execute(f"ANALYZE {OutboxEntry._meta.db_table}, {OutboxTag._meta.db_table}")
