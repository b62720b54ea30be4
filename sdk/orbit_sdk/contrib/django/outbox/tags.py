"""Indexes outbox entries by short hashes of their tags, so that a search or a cancel by tag finds them."""

from collections.abc import Iterable

from django.db.models import QuerySet

from orbit_sdk.contrib.django.models import OutboxEntry, OutboxTag
from orbit_sdk.encoding.jsoncodec import decode
from orbit_sdk.encoding.references import reference_of


def tags_in(request: str) -> list[str]:
    # Most requests have no tags, so the text is searched before it is parsed.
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
