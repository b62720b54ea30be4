"""Finds the sequences that a failed head has halted, and counts the tasks that wait in them.

Each task of a sequence, including its head, has a *place*, a row of `SequencePlace`.
"""

from collections.abc import Collection, Iterable
from typing import NamedTuple

from django.db.models import Count, OuterRef, Q, QuerySet, Subquery

from tasks_app.databases.index_hints import using_index
from tasks_app.domain.reports.attention import COUNTED_MAX, AttentionSummary, Tenants, filter_by_tenants
from tasks_app.instants import from_datetime
from tasks_app.models import Namespace, SequencePlace, Task, TaskSequence

Position = tuple[int, str]  # the time of a halt, and its head's ID


class Halt(NamedTuple):
    sequence_key: str
    head_id: str
    halted_at: int
    waiting: int


def of_tenants(tenants: Tenants = None) -> QuerySet[TaskSequence]:
    """Returns the halted sequences of these applications, or of all for None, the earliest halt first."""
    halted = TaskSequence.objects.filter(halted_at__isnull=False).order_by("halted_at", "head_id")
    if tenants is not None:
        namespaces = filter_by_tenants(Namespace.objects.all(), "application_id", tenants)
        halted = halted.filter(namespace_id__in=namespaces.values("pk"))
    return using_index(halted, "sequence_halted")


def of_namespace(namespace_id: str, queue_scope: Collection[str] | None) -> QuerySet[TaskSequence]:
    halted = of_tenants().filter(namespace_id=namespace_id)
    if queue_scope is None:
        return halted
    return halted.alias(head_queue=of_head("queue_id")).filter(head_queue__in=sorted(queue_scope))


def of_head(field: str) -> Subquery:
    return Subquery(Task.objects.filter(pk=OuterRef("head_id")).values(field))


def page(halted: QuerySet[TaskSequence], *, limit: int, after: Position | None) -> tuple[list[Halt], Position | None]:
    if after is not None:
        at, head_id = after
        halted = halted.filter(Q(halted_at__gt=at) | Q(halted_at=at, head_id__gt=head_id))
    rows = list(halted[: limit + 1])
    halts = with_counts(rows[:limit])
    if len(rows) <= limit:
        return halts, None
    last_read = rows[limit - 1]  # `halts` lacks a sequence that has ended since, so it may even be empty.
    assert last_read.halted_at is not None
    return halts, (from_datetime(last_read.halted_at), last_read.head_id)


def with_counts(sequences: Collection[TaskSequence]) -> list[Halt]:
    counts = dict(_places([sequence.pk for sequence in sequences]).values_list("sequence_id").annotate(n=Count("*")))
    # A count includes the head. A sequence that has ended since it was read is missing from `counts`.
    return [
        Halt(sequence.sequence_key, sequence.head_id, from_datetime(sequence.halted_at), counts[sequence.pk] - 1)
        for sequence in sequences
        if sequence.halted_at is not None and sequence.pk in counts
    ]


def count_waiting(halted: QuerySet[TaskSequence], *, at_most: int | None = None) -> int:
    heads = halted.count()
    places = _places(halted.order_by().values_list("pk", flat=True)).values("position")
    if at_most is not None:
        places = places[: heads + at_most]
    return max(0, places.count() - heads)


def _places(sequence_ids: Iterable[str]) -> QuerySet[SequencePlace]:
    return using_index(SequencePlace.objects.filter(sequence_id__in=sequence_ids), "place_in_sequence")


def halted_sequences(tenants: Tenants = None) -> AttentionSummary:
    halted = of_tenants(tenants)
    times_and_keys = list(halted.values_list("halted_at", "sequence_key")[: COUNTED_MAX + 1])
    if not times_and_keys:
        return AttentionSummary(0, None)
    waiting = count_waiting(halted, at_most=COUNTED_MAX + 1)
    oldest_at = min(from_datetime(at) for at, _key in times_and_keys if at is not None)
    return AttentionSummary(len(times_and_keys), oldest_at, tuple(key for _at, key in times_and_keys), waiting=waiting)


def waiting_tasks() -> AttentionSummary:
    return AttentionSummary(halted_sequences().waiting or 0, None)
