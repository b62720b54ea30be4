"""Derives the columns and the related rows by which relays and searches find outbox entries.

They hold hashes, so that keys are compared byte for byte whatever the database's collation.

A *place* lists an unsent entry under its sequence, so that relays send the sequence in order. An *erasure* is a command
that removes a sensitive entry's arguments once its task has ended.
"""

import hashlib
import json
from collections.abc import Collection
from datetime import timedelta
from typing import NamedTuple

from django.db.models import QuerySet

from orbit_sdk.contract.limits import CHECK_SECONDS_MIN
from orbit_sdk.contract.outbox import erasures
from orbit_sdk.contract.outbox.erasures import is_sensitive
from orbit_sdk.contract.outbox.key_rotation import FIRST_WITH_QUEUE, KEY_BITS, QUEUE_BITS
from orbit_sdk.contract.outbox.sequences import sequence_key_in
from orbit_sdk.contrib.django.models import OutboxCommand, OutboxEntry, OutboxPlace, OutboxTag
from orbit_sdk.encoding.jsoncodec import decode
from orbit_sdk.encoding.names import reference_of
from orbit_sdk.models.tasks import SubmitTask


class EntryKeys(NamedTuple):
    """The columns by which relays group entries.

    `fairness_hash` lets a relay share a batch among queues and fairness keys. It has a hash of the queue in its high
    bits, and one of the fairness key in its low bits.
    """

    fairness_hash: int = 0
    debounce_group: str | None = None  # stored in the column `burst`


NO_KEYS = EntryKeys()


def keys_of(task: SubmitTask) -> EntryKeys:
    key_hash = 0 if task.fairness_key is None else _hash(task.fairness_key, KEY_BITS)
    # FIRST_WITH_QUEUE is one high bit. It tells these values from those of older releases, which hash only the key.
    fairness_hash = FIRST_WITH_QUEUE + (_hash(task.queue, QUEUE_BITS) << KEY_BITS) + key_hash
    debounce_group = None if task.debounce is None else _digest(task.queue, task.handler, task.debounce.key)[:32]
    return EntryKeys(fairness_hash, debounce_group)


def _hash(name: str, bits: int) -> int:
    return int(_digest(name), 16) % (1 << bits)


def _digest(*parts: object) -> str:
    return hashlib.sha256(json.dumps(parts, default=str).encode()).hexdigest()


def needs_related_rows(task: SubmitTask) -> bool:
    return bool(task.sensitive or task.tags or task.sequence_key)


def has_related_members(request: str) -> bool:
    """Like `needs_related_rows`, for an encoded submission."""
    return bool(is_sensitive(request) or tags_in(request) or sequence_key_in(request))


def add_related_rows(entries: Collection[OutboxEntry], alias: str) -> None:
    commands = [_erasure_of(entry) for entry in entries if is_sensitive(entry.request)]
    OutboxCommand.objects.using(alias).bulk_create(commands, batch_size=1000)

    tags = [
        OutboxTag(digest=reference_of(tag), entry_id=entry.pk) for entry in entries for tag in tags_in(entry.request)
    ]
    OutboxTag.objects.using(alias).bulk_create(tags, batch_size=1000)

    # `reference_of` serves only as a short hash. The entries' IDs give their order in the sequence.
    places = [
        OutboxPlace(id=entry.pk, digest=reference_of(f"{entry.destination}\n{sequence_key}"))
        for entry in entries
        if (sequence_key := sequence_key_in(entry.request))
    ]
    OutboxPlace.objects.using(alias).bulk_create(places, batch_size=1000)


def _erasure_of(entry: OutboxEntry) -> OutboxCommand:
    return OutboxCommand(
        reference=reference_of(entry.key),
        entry_id=entry.pk,
        destination=entry.destination,
        action=erasures.ACTION,
        state=erasures.STATE,
        next_attempt_at=entry.created_at + timedelta(seconds=CHECK_SECONDS_MIN),
        created_at=entry.created_at,
    )


def tags_in(request: str) -> list[str]:
    # Most requests have no tags, and need not be parsed.
    if '"tags"' not in request:
        return []
    return list(decode(request).get("tags", ()))


def entries_with_tag(tag: str, alias: str, destination: str) -> QuerySet[OutboxEntry]:
    entry_ids = OutboxTag.objects.using(alias).filter(digest=reference_of(tag)).values("entry_id")
    return OutboxEntry.objects.using(alias).filter(pk__in=entry_ids, destination=destination)
