"""Prunes deleted plans and their versions, which contain payloads, once their firings are gone.

`retention.py` calls these functions for its kind "deleted plans". A firing is the record of one scheduled run.
"""

from collections.abc import Sequence

from django.db.models import Exists, OuterRef

from tasks_app.databases.index_hints import with_ids
from tasks_app.databases.transactions import Tx
from tasks_app.models import Plan, PlanFiring, PlanVersion


def find(tx: Tx, after: str, cutoff: int, size: int) -> tuple[list[str], str | None]:
    """Returns the plans that were deleted before `cutoff` and have no firings, and the ID to continue after.

    That ID is None at the end. A firing is kept while its task is unfinished, and a deleted plan gets no new firings,
    so a plan without any is no longer needed.
    """
    has_firings = Exists(PlanFiring.objects.filter(plan_id=OuterRef("pk")))
    expired = Plan.objects.filter(~has_firings, pk__gt=after, deleted_at__lt=cutoff).order_by("pk")
    plan_ids = list(expired.values_list("pk", flat=True)[:size])
    return plan_ids, plan_ids[-1] if len(plan_ids) == size else None


def delete(tx: Tx, plan_ids: Sequence[str], cutoff: int) -> int:
    """Deletes the plans that are not locked, with their versions, and returns their number.

    `tx` and `cutoff` are unused, but `retention.py` passes them to the function of every kind.
    """
    locked = list(with_ids(Plan, plan_ids).select_for_update(skip_locked=True).values_list("pk", flat=True))
    PlanVersion.objects.filter(plan_id__in=locked).delete()
    return Plan.objects.filter(pk__in=locked).delete()[0]
