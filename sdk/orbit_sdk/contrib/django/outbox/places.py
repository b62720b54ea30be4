"""Lists outbox entries under their sequences, so that relays can find the oldest entry of each."""

from collections.abc import Iterable

from orbit_sdk.contract.outbox.sequences import sequence_key_in
from orbit_sdk.contrib.django.models import OutboxEntry, OutboxPlace
from orbit_sdk.encoding.references import reference_of


def add_places(entries: Iterable[OutboxEntry], alias: str) -> None:
    # `reference_of` serves only as a short hash. The entries' IDs give their order in the sequence.
    places = [
        OutboxPlace(id=entry.pk, digest=reference_of(f"{entry.destination}\n{sequence_key_in(entry.request)}"))
        for entry in entries
    ]
    OutboxPlace.objects.using(alias).bulk_create(places, batch_size=1000)
