"""Deletes the plans that users have deleted, with their stored versions, which contain payloads."""

from collections.abc import Sequence

from django.db.models import Exists, OuterRef

from tasks_app.databases.index_hints import with_ids
from tasks_app.databases.transactions import Tx
from tasks_app.domain.retention.kind import Found
from tasks_app.models import Plan, PlanFiring, PlanVersion


def find(tx: Tx, after: str, cutoff: int, size: int) -> Found:
    """A firing is kept while its task is unfinished."""
    has_firings = Exists(PlanFiring.objects.filter(plan_id=OuterRef("pk")))
    expired = Plan.objects.filter(~has_firings, pk__gt=after, deleted_at__lt=cutoff).order_by("pk")
    plan_ids = list(expired.values_list("pk", flat=True)[:size])
    continue_after = plan_ids[-1] if len(plan_ids) == size else None
    return Found(plan_ids, continue_after)


def delete(tx: Tx, plan_ids: Sequence[str], cutoff: int) -> int:
    locked = list(with_ids(Plan, plan_ids).select_for_update(skip_locked=True).values_list("pk", flat=True))
    PlanVersion.objects.filter(plan_id__in=locked).delete()
    return Plan.objects.filter(pk__in=locked).delete()[0]
