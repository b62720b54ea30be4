"""Checks the rules of the lifecycle's tables that no CHECK constraint can express, for `orbit_check` and tests."""

from typing import Any

from django.db.models import Exists, OuterRef, Q, QuerySet, Subquery, Sum
from django.db.models.functions import Coalesce

from lifecycle_app.domain.transitions import NO_OWNER
from lifecycle_app.models import Favorite, LifecycleTask, OperationIntent, UsageEntry, WeeklyUsage
from lifecycle_app.states import HAS_TASK, NOT_CERTAIN, IntentState
from lifecycle_app.statuses import DisplayStatus

_FOUND_MAX = 100


def broken_rules() -> dict[str, list[str]]:
    found = {rule: [str(name) for (name,) in query[:_FOUND_MAX]] for rule, query in rules().items()}
    return {rule: names for rule, names in found.items() if names}


def rules() -> dict[str, QuerySet[Any, Any]]:
    intents = OperationIntent.objects.values_list("gid")
    same_gid, same_week = _same("namespace_id", "gid"), _same("namespace_id", "requester", "week")
    own_row = LifecycleTask.objects.filter(pk=OuterRef("task_id"))
    is_deleted = Exists(intents.filter(same_gid, state=IntentState.DELETED))
    is_metered = Exists(UsageEntry.objects.filter(_same("operation_id")))
    week_sum = UsageEntry.objects.filter(same_week).values("week").annotate(total=Sum("quantity")).values("total")
    shows_another_state = (
        (Q(state__in=[IntentState.RESERVED, IntentState.SUBMITTING]) ^ Q(task__status=DisplayStatus.SUBMITTING))
        | (Q(state=IntentState.UNKNOWN) ^ Q(task__status=DisplayStatus.SUBMIT_UNKNOWN))
        | (
            Q(state=IntentState.DELETE_PENDING)
            ^ Q(task__status__in=[DisplayStatus.DELETE_PENDING, DisplayStatus.DELETE_FAILED])
        )
    )
    return {
        "every intent that is not DELETED has a visible row": (
            intents.filter(~Exists(own_row.filter(same_gid)), state__in=HAS_TASK)
        ),
        "a tombstone has no visible row": LifecycleTask.objects.filter(is_deleted).values_list("gid"),
        "a tombstone has no favourites": Favorite.objects.filter(is_deleted).values_list("gid"),
        "the status of a visible row matches the state of its intent": intents.filter(
            Exists(own_row), shows_another_state
        ),
        "every operation submitted through Orbit is metered": (
            # An adopted intent is not metered.
            intents.filter(~is_metered, state__in=HAS_TASK - NOT_CERTAIN).exclude(owner_node_id=NO_OWNER)
        ),
        "no operation with an uncertain outcome is metered": intents.filter(is_metered, state__in=NOT_CERTAIN),
        "each weekly sum equals the sum of its entries": (
            WeeklyUsage.objects.exclude(quantity=Coalesce(Subquery(week_sum), 0)).values_list("requester")
        ),
        "every entry is in a weekly sum": (
            UsageEntry.objects.exclude(Exists(WeeklyUsage.objects.filter(same_week))).values_list("gid")
        ),
    }


def _same(*columns: str) -> Q:
    return Q(**{column: OuterRef(column) for column in columns})
