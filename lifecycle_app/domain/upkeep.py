"""Registers the lifecycle's tables with `orbit_check`, retention and the admin home page.

Retention deletes old receipts and delivered notifications, and keeps usage and all intents. Deleting a receipt is safe,
because a repeated report has an old revision and is ignored.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import replace

from django.conf import settings
from django.db.models import Value

from lifecycle_app.domain import storage_nodes
from lifecycle_app.domain.invariants import broken_rules
from lifecycle_app.models import Notification, OperationIntent, StorageNode
from lifecycle_app.states import IntentState
from tasks_app.databases.index_hints import with_ids
from tasks_app.databases.transactions import Tx
from tasks_app.domain import retention
from tasks_app.domain.queries import feed_gaps
from tasks_app.domain.reports.attention import COUNTED_MAX, AttentionSummary, Tenants, filter_by_tenants
from tasks_app.domain.upkeep import checks, observation
from tasks_app.domain.upkeep.checks import Finding
from tasks_app.instants import from_datetime
from tasks_app.models import FeedEntryKind

CHECK = "lifecycle"


def register() -> None:
    checks.register(CHECK, _findings)
    observation.register_attention_kind("unknown_operations", unknown_intents)
    observation.register_attention_kind("away_storage_nodes", offline_storage_nodes)
    retention.register(retention.expiring_by_age("reports", "orbit_report_receipt", "receipt_id", _retained_days))
    retention.register(_delivered_notifications())


def _delivered_notifications() -> retention.Kind:
    """Returns the retention rule for notifications.

    An undelivered notification is kept, and so are the later ones of the same download. Otherwise a reader of the feed
    would take the undelivered status for the final one.
    """
    # COUNT skips NULL, and `next_attempt_at` is NULL if there is nothing left to deliver.
    all_delivered = (
        "(SELECT COUNT(earlier.next_attempt_at) FROM orbit_notification earlier"
        " WHERE earlier.operation_id = orbit_notification.operation_id"
        " AND earlier.notification_id <= orbit_notification.notification_id) = 0"
    )
    # MySQL's DELETE cannot have a subquery on its own table, so rows are deleted by a simpler condition.
    simple_rule = _old_notifications(where="next_attempt_at IS NULL")
    full_rule = _old_notifications(where=all_delivered)

    def delete(tx: Tx, notification_ids: Sequence[str], cutoff: int) -> int:
        delivered = with_ids(Notification, notification_ids).filter(next_attempt_at=None)
        rows = delivered.values_list("namespace_id", Value(""), "position", "created_at")
        feed_gaps.record_deleted(FeedEntryKind.OPERATION, map(feed_gaps.DeletedEntry._make, rows))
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
    intents = filter_by_tenants(OperationIntent.objects.all(), "namespace__application_id", tenants)
    unknown = intents.filter(state=IntentState.UNKNOWN)
    # Operation ids are ordered by time. `updated_at` would not do, because each lookup at the upstream changes it.
    oldest = unknown.order_by("operation_id").values_list("created_at", flat=True).first()
    by_application = Counter(unknown.values_list("namespace__application__name", flat=True)[: COUNTED_MAX + 1])
    names = tuple(name for name, _count in by_application.most_common())
    return AttentionSummary(by_application.total(), None if oldest is None else from_datetime(oldest), names)


def offline_storage_nodes(tenants: Tenants = None) -> AttentionSummary:
    rows = filter_by_tenants(StorageNode.objects.all(), "namespace__application_id", tenants)
    offline = list(storage_nodes.offline_with_work(rows)[: COUNTED_MAX + 1])
    since = [from_datetime(node.disconnected_at or node.last_seen_at) for node in offline]
    return AttentionSummary(len(offline), min(since, default=None), tuple(node.name for node in offline))
