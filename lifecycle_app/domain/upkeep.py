"""Checks the rules of the lifecycle's tables, and registers them with `orbit_check`, retention and the dashboard.

Retention deletes the old receipts of storage nodes' reports, and the delivered notifications of downloads' statuses. It
keeps usage and all intents. Deleting a receipt is safe, because a repeated report has an old revision and is ignored.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any

from django.conf import settings
from django.db.models import Exists, OuterRef, Q, QuerySet, Subquery, Sum, Value
from django.db.models.functions import Coalesce

from lifecycle_app.domain import storage_nodes
from lifecycle_app.domain.transitions import NO_OWNER
from lifecycle_app.models import (
    Favorite,
    LifecycleTask,
    Notification,
    OperationIntent,
    StorageNode,
    UsageEntry,
    WeeklyUsage,
)
from lifecycle_app.states import HAS_TASK, NOT_CERTAIN, DisplayStatus, IntentState
from tasks_app.databases.index_hints import with_ids
from tasks_app.databases.transactions import Tx
from tasks_app.domain import retention
from tasks_app.domain.queries import event_feed
from tasks_app.domain.reports.attention import COUNTED_MAX, AttentionSummary, Tenants, filter_by_tenants
from tasks_app.domain.upkeep import checks, observation
from tasks_app.domain.upkeep.checks import Finding
from tasks_app.instants import from_datetime
from tasks_app.models import FeedEntryKind

CHECK = "lifecycle"

DELETION_FAILED = Q(state=IntentState.DELETE_PENDING, task__status=DisplayStatus.DELETE_FAILED)
_FOUND_MAX = 100


def register() -> None:
    checks.register(CHECK, _findings)
    observation.register_attention_kind("unknown_operations", unknown_intents)
    observation.register_attention_kind("away_storage_nodes", offline_storage_nodes)
    retention.register(retention.expiring_by_age("reports", "orbit_report_receipt", "receipt_id", _retained_days))
    retention.register(_delivered_notifications())


def _delivered_notifications() -> retention.Kind:
    """Returns the kind of row with which retention deletes old, delivered notifications.

    An undelivered notification is kept, and so are the later ones of the same download. Otherwise a reader of the feed
    would take the undelivered status for the final one.
    """
    # COUNT skips NULL, and `next_attempt_at` is NULL if there is nothing left to deliver.
    all_delivered = (
        "(SELECT COUNT(earlier.next_attempt_at) FROM orbit_notification earlier"
        " WHERE earlier.operation_id = orbit_notification.operation_id"
        " AND earlier.notification_id <= orbit_notification.notification_id) = 0"
    )
    # The full rule finds the rows. The simple one deletes them, because MySQL's DELETE cannot have a subquery on its
    # own table.
    simple_rule = _old_notifications(where="next_attempt_at IS NULL")
    full_rule = _old_notifications(where=all_delivered)

    def delete(tx: Tx, notification_ids: Sequence[str], cutoff: int) -> int:
        delivered = with_ids(Notification, notification_ids).filter(next_attempt_at=None)
        rows = delivered.values_list("namespace_id", Value(""), "position", "created_at")  # They have no queue ID.
        event_feed.record_deleted_entries(FeedEntryKind.OPERATION, map(event_feed.DeletedEntry._make, rows))
        return simple_rule.delete(tx, notification_ids, cutoff)

    return replace(simple_rule, find=full_rule.find, delete=delete)


def _old_notifications(*, where: str) -> retention.Kind:
    return retention.expiring_by_age(
        "notifications", "orbit_notification", "notification_id", _retained_days, where=where
    )


def _retained_days() -> int:
    return settings.ORBIT.retain_reports_days


def _findings() -> Iterator[Finding]:
    for rule, violators in broken_rules().items():
        for violator in violators:
            yield Finding(CHECK, violator, f"invariant violated: {rule}")


def unknown_intents(tenants: Tenants = None) -> AttentionSummary:
    return _summarize(Q(state=IntentState.UNKNOWN), tenants)


def failed_deletions(tenants: Tenants = None) -> AttentionSummary:
    """`oldest_at` is None, because an operation can be much older than the failure of its deletion."""
    return replace(_summarize(DELETION_FAILED, tenants), oldest_at=None)


def _summarize(condition: Q, tenants: Tenants) -> AttentionSummary:
    intents = filter_by_tenants(OperationIntent.objects.filter(condition), "namespace__application_id", tenants)
    # Operation ids are ordered by time. `updated_at` would not do, because each lookup at the upstream changes it.
    oldest = intents.order_by("operation_id").values_list("created_at", flat=True).first()
    by_application = Counter(intents.values_list("namespace__application__name", flat=True)[: COUNTED_MAX + 1])
    names = tuple(name for name, _count in by_application.most_common())
    return AttentionSummary(by_application.total(), None if oldest is None else from_datetime(oldest), names)


def offline_storage_nodes(tenants: Tenants = None) -> AttentionSummary:
    rows = filter_by_tenants(StorageNode.objects.all(), "namespace__application_id", tenants)
    offline = list(storage_nodes.offline_with_work(rows)[: COUNTED_MAX + 1])
    since = [from_datetime(node.disconnected_at or node.last_seen_at) for node in offline]
    return AttentionSummary(len(offline), min(since, default=None), tuple(node.name for node in offline))


def broken_rules() -> dict[str, list[str]]:
    found = {rule: [str(name) for (name,) in query[:_FOUND_MAX]] for rule, query in rules().items()}
    return {rule: names for rule, names in found.items() if names}


def rules() -> dict[str, QuerySet[Any, Any]]:
    """Returns the text of each rule, with a query for the gids or requesters that violate it."""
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
