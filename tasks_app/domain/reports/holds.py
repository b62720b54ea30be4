"""Finds the queues and fairness keys that snoozed tasks have put on hold."""

from collections.abc import Sequence
from typing import Any

from django.db.models import QuerySet

from tasks_app.databases.transactions import database_now_us
from tasks_app.domain.reports.attention import COUNTED_MAX, FULL_NAME, AttentionSummary, Tenants, filter_by_tenants
from tasks_app.instants import from_datetime
from tasks_app.models import FairnessKey, Queue


def held_queues(tenants: Tenants = None) -> AttentionSummary:
    held = Queue.objects.filter(held_until__gt=database_now_us())
    return _summarize(filter_by_tenants(held, "application_id", tenants), FULL_NAME)


def held_keys(tenants: Tenants = None) -> AttentionSummary:
    """Summarizes the keys on hold. No index has their times, so it reads keys only if their queue reports a hold."""
    now_us = database_now_us()
    queues = filter_by_tenants(Queue.objects.filter(keys_held_until__gt=now_us), "application_id", tenants)
    held = FairnessKey.objects.filter(queue_id__in=list(queues.values_list("pk", flat=True)), held_until__gt=now_us)
    return _summarize(held, ("queue__name", "fairness_key"))


def _summarize(held: QuerySet[Any], names: Sequence[str]) -> AttentionSummary:
    found = list(held.order_by("-held_until").values_list("held_until", *names)[: COUNTED_MAX + 1])
    ends_at = from_datetime(found[0][0]) if found else None
    # Nothing records when a hold began, so `oldest_at` is None.
    return AttentionSummary(len(found), None, tuple(" / ".join(parts) for _until, *parts in found), ends_at=ends_at)
