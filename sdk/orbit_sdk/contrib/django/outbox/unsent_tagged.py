"""Finds the unsent entries that have a tag.

There is an index by tag and one by state, but none by both, and either set can be large. So the search reads growing
parts of both in turn, until one of them ends. The argument `ranges` must contain every entry that meets `condition`.
"""

from collections.abc import Iterator
from itertools import islice
from typing import Any

from django.db.models import Case, OuterRef, Q, QuerySet, Subquery, When

from orbit_sdk.contract.outbox.table import BEFORE_ALL_KEYS
from orbit_sdk.contrib.django.models import OutboxEntry, OutboxState, OutboxTag
from orbit_sdk.contrib.django.outbox import entries
from orbit_sdk.encoding.references import reference_of

FIRST_ROWS = 50
GROWTH = 4
IDS_PER_QUERY = 900  # Old SQLite versions take at most 999 parameters.

# Ranges of `orbit_outbox_by_key`, the index by state. A superseded entry is REFUSED, with the hash BEFORE_ALL_KEYS.
CURRENT = (
    Q(state=OutboxState.PENDING, fairness_hash__gt=BEFORE_ALL_KEYS),
    Q(state=OutboxState.REFUSED, fairness_hash__gt=BEFORE_ALL_KEYS),
)
REFUSED_OR_SUPERSEDED = (Q(state=OutboxState.REFUSED, fairness_hash__gte=BEFORE_ALL_KEYS),)


class UnsentEntries:
    def __init__(self, tag: str, destination: str) -> None:
        self._entries = OutboxEntry.objects.using(entries.database())
        self._tag_rows = OutboxTag.objects.using(entries.database()).filter(digest=reference_of(tag))
        self._destination = destination
        # Every search begins with the tag's newest entries, so they are queried once, here.
        self._newest = self._tagged_before(None, FIRST_ROWS)

    def newest_first(self, ranges: tuple[Q, ...], condition: Q, *, before: int | None) -> Iterator[OutboxEntry]:
        for batch in self._batches(ranges, condition, before, FIRST_ROWS):
            yield from batch.order_by("-pk")

    def columns(self, ranges: tuple[Q, ...], condition: Q, *columns: str) -> Iterator[tuple[Any, ...]]:
        for batch in self._batches(ranges, condition, None, IDS_PER_QUERY):
            yield from batch.values_list(*columns)

    def _batches(
        self, ranges: tuple[Q, ...], condition: Q, before: int | None, size: int
    ) -> Iterator[QuerySet[OutboxEntry]]:
        # Inside CASE, the condition cannot make the planner prefer another index to the primary key.
        matches = Case(When(Q(condition, destination=self._destination), then=True), default=False)
        matching = self._entries.alias(matches=matches).filter(matches=True)
        entry_ids = self._ids(ranges, before)
        while batch := list(islice(entry_ids, size)):
            yield matching.filter(pk__in=batch)
            size = min(size * GROWTH, IDS_PER_QUERY)  # The condition may reject thousands of candidates.

    def _ids(self, ranges: tuple[Q, ...], before: int | None) -> Iterator[int]:
        count = FIRST_ROWS
        tagged = self._newest if before is None else self._tagged_before(before, count)
        while True:
            yield from (entry_id for entry_id, state in tagged if state in (OutboxState.PENDING, OutboxState.REFUSED))
            if len(tagged) < count:
                return
            before, _state = tagged[-1]
            unsent = [row for index_range in ranges for row in self._in_range(index_range)[:count]]
            if len(unsent) < count:  # These are all the entries in the ranges, so they include the remaining matches.
                yield from sorted({pk for pk, has_tag in unsent if has_tag and pk < before}, reverse=True)
                return
            count *= GROWTH
            tagged = self._tagged_before(before, count)

    def _tagged_before(self, before: int | None, count: int) -> list[tuple[int, str | None]]:
        rows = self._tag_rows if before is None else self._tag_rows.filter(entry_id__lt=before)
        state = Subquery(self._entries.filter(pk=OuterRef("entry_id")).values("state"))
        return list(rows.order_by("-entry_id").values_list("entry_id", state)[:count])

    def _in_range(self, index_range: Q) -> QuerySet[OutboxEntry, tuple[int, int | None]]:
        """Query each entry's ID, with a value that is None if it lacks the tag."""
        has_tag = Subquery(self._tag_rows.filter(entry_id=OuterRef("pk")).values("entry_id")[:1])
        in_range = self._entries.filter(index_range, destination=self._destination)
        # The order is that of the index, so that the planner does not scan the table.
        return in_range.order_by("fairness_hash", "next_attempt_at", "pk").values_list("pk", has_tag)

    def has_more_entries_than(self, count: int) -> bool:
        return len(self._newest) == FIRST_ROWS and self._tag_rows.order_by("-entry_id")[count:].exists()
