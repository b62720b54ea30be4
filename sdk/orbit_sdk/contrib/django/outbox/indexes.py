"""Derives the columns and rows by which relays and searches find outbox entries.

A *place* is a row that lists an unsent entry under its sequence, so that relays send the sequence in order. The columns
hold hashes, so that keys are compared byte for byte whatever the database's collation.
"""

import hashlib
import json
from collections.abc import Iterable
from typing import NamedTuple

from django.db.models import QuerySet

from orbit_sdk.contract.outbox.key_rotation import FIRST_WITH_QUEUE, KEY_BITS, QUEUE_BITS
from orbit_sdk.contract.outbox.sequences import sequence_key_in
from orbit_sdk.contrib.django.models import OutboxEntry, OutboxPlace, OutboxTag
from orbit_sdk.encoding.jsoncodec import decode
from orbit_sdk.encoding.names import reference_of
from orbit_sdk.models.tasks import SubmitTask


class EntryKeys(NamedTuple):
    """The columns by which relays group entries. `burst` identifies the debounce group.

    `fairness_hash` has a hash of the queue in its high bits, and one of the fairness key in its low bits.
    """

    fairness_hash: int = 0
    burst: str | None = None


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


def add_places(entries: Iterable[OutboxEntry], alias: str) -> None:
    # `reference_of` serves only as a short hash. The entries' IDs give their order in the sequence.
    places = [
        OutboxPlace(id=entry.pk, digest=reference_of(f"{entry.destination}\n{sequence_key_in(entry.request)}"))
        for entry in entries
    ]
    OutboxPlace.objects.using(alias).bulk_create(places, batch_size=1000)


def tags_in(request: str) -> list[str]:
    # Most requests have no tags, and need not be parsed.
    if '"tags"' not in request:
        return []
    return list(decode(request).get("tags", ()))


def index_tags(entries: Iterable[OutboxEntry], alias: str) -> None:
    rows = [
        OutboxTag(digest=reference_of(tag), entry_id=entry.pk) for entry in entries for tag in tags_in(entry.request)
    ]
    OutboxTag.objects.using(alias).bulk_create(rows, batch_size=1000)


def entries_with_tag(tag: str, alias: str, destination: str) -> QuerySet[OutboxEntry]:
    entry_ids = OutboxTag.objects.using(alias).filter(digest=reference_of(tag)).values("entry_id")
    return OutboxEntry.objects.using(alias).filter(pk__in=entry_ids, destination=destination)
