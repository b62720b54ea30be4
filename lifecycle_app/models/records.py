"""Models of the records that belong to intents: metering, favourites, reports, notifications and recovery runs."""

from django.db import models
from django.db.models import Q
from django.utils.translation import gettext_lazy as _

from lifecycle_app import limits
from lifecycle_app.models.intents import STATUS_CHOICES, GidQuerySet
from lifecycle_app.models.storage_nodes import StorageNode
from lifecycle_app.states import AckResult
from lifecycle_app.statuses import RELEASED, DisplayStatus
from tasks_app.fields import AsciiField, ExactTextField, IdField, InstantField, Reference
from tasks_app.models import Namespace
from tasks_app.models.constraints import at_least, in_range, is_member, only_when

WEEK_LENGTH = len("2026-W48")
# SUBMITTING is never announced. The last two statuses say that the row no longer exists.
_NOTIFIED = [
    *(choice for choice in STATUS_CHOICES if choice[0] != DisplayStatus.SUBMITTING),
    ("DELETED", _("Deleted")),
    (RELEASED, _("Released")),
]


class UsageEntry(models.Model):
    """The usage of one generation, written once in the transaction that makes its submission certain."""

    entry_id = IdField(primary_key=True, db_comment="32 hex digits, time-ordered")
    operation_id = IdField(db_comment="the generation; unique, so that nothing is charged twice")
    namespace = Reference(Namespace, db_comment="the namespace that it belongs to")
    gid = models.BigIntegerField(db_comment="the gid that was submitted")
    requester = ExactTextField(max_length=limits.REQUESTER_LENGTH_MAX, db_comment="the requester who is charged")
    week = AsciiField(max_length=WEEK_LENGTH, db_comment="ISO week in UTC, such as 2026-W48")
    quantity = models.BigIntegerField(db_comment="the size that the upstream reported, or 1 if it gave none")
    created_at = InstantField(db_comment="microseconds since the epoch, UTC")

    class Meta:
        db_table = "orbit_usage_entry"
        verbose_name = _("usage entry")
        verbose_name_plural = _("usage entries")
        constraints = [
            models.UniqueConstraint(fields=["operation_id"], name="usage_entry_operation_unique"),
            in_range("usage_entry_quantity_in_range", "quantity", 0, limits.QUANTITY_MAX),
        ]
        indexes = [models.Index(fields=["namespace", "requester", "week"], name="usage_entry_of_week")]


class WeeklyUsage(models.Model):
    """The sum of a requester's entries of one ISO week. Its row lock makes the weekly limit exact."""

    usage_id = models.BigAutoField(primary_key=True, db_comment="surrogate key")
    namespace = Reference(Namespace, db_comment="the namespace that it belongs to")
    requester = ExactTextField(max_length=limits.REQUESTER_LENGTH_MAX, db_comment="the requester who is charged")
    week = AsciiField(max_length=WEEK_LENGTH, db_comment="ISO week in UTC, such as 2026-W48")
    quantity = models.BigIntegerField(default=0, db_comment="sum of the week's entries")

    class Meta:
        db_table = "orbit_weekly_usage"
        verbose_name = _("weekly usage")
        verbose_name_plural = _("weekly usage")
        constraints = [
            models.UniqueConstraint(fields=["namespace", "requester", "week"], name="weekly_usage_unique"),
            at_least("weekly_usage_not_negative", "quantity", 0),
        ]


class Favorite(models.Model):
    """A requester's favourite download. It is removed in the transaction that confirms the download's deletion."""

    favorite_id = models.BigAutoField(primary_key=True, db_comment="surrogate key")
    namespace = Reference(Namespace, db_comment="the namespace that it belongs to")
    gid = models.BigIntegerField(db_comment="the gid that is marked as a favourite")
    requester = ExactTextField(max_length=limits.REQUESTER_LENGTH_MAX, db_comment="the requester who marked it")
    created_at = InstantField(db_comment="microseconds since the epoch, UTC")

    objects = GidQuerySet.as_manager()

    class Meta:
        db_table = "orbit_favorite"
        verbose_name = _("favourite")
        verbose_name_plural = _("favourites")
        constraints = [models.UniqueConstraint(fields=["namespace", "gid", "requester"], name="favorite_unique")]


class ReportReceipt(models.Model):
    """Records that a report was processed. Duplicates of the report are acknowledged from this row."""

    receipt_id = IdField(primary_key=True, db_comment="time-ordered, so that pruning can scan the primary key")
    storage_node = Reference(StorageNode, db_comment="the storage node that sent the report")
    report_id = ExactTextField(
        max_length=limits.REPORT_ID_LENGTH_MAX, db_comment="the ID that the storage node gave the report"
    )
    result = AsciiField(
        max_length=9, choices=AckResult.choices, db_comment="the result sent in the first acknowledgement"
    )
    created_at = InstantField(db_comment="microseconds since the epoch, UTC")

    class Meta:
        db_table = "orbit_report_receipt"
        constraints = [
            models.UniqueConstraint(fields=["storage_node", "report_id"], name="report_receipt_unique"),
            is_member("report_receipt_result_known", "result", [AckResult.APPLIED.value, AckResult.IGNORED.value]),
        ]


class Notification(models.Model):
    """A status change to send after its transaction commits. Every delivery attempt has the same ID."""

    notification_id = IdField(primary_key=True, db_comment="32 hex digits, time-ordered; also sent to the receiver")
    namespace = Reference(Namespace, db_comment="the namespace that it belongs to")
    gid = models.BigIntegerField(db_comment="the gid that it reports on")
    operation_id = IdField(db_comment="the generation that it reports on")
    status = AsciiField(max_length=19, choices=_NOTIFIED, db_comment="the status that it reports")
    attempts = models.IntegerField(default=0, db_comment="number of delivery attempts")
    next_attempt_at = InstantField(null=True, db_comment="time of the next delivery attempt; NULL: delivered")
    delivered_at = InstantField(null=True, db_comment="when the receiver acknowledged it")
    created_at = InstantField(db_comment="microseconds since the epoch, UTC")
    position = models.BigIntegerField(
        null=True, db_comment="position in the namespace's feed, assigned after the commit"
    )

    class Meta:
        db_table = "orbit_notification"
        constraints = [
            is_member("notification_status_is_known", "status", [status for status, _text in _NOTIFIED]),
            at_least("notification_attempts_not_negative", "attempts", 0),
            only_when("notification_received_or_to_send", "next_attempt_at", condition=Q(delivered_at__isnull=True)),
        ]
        indexes = [
            models.Index(fields=["next_attempt_at"], name="notification_to_send"),
            models.Index(fields=["namespace", "position", "notification_id"], name="notification_in_feed"),
            models.Index(fields=["gid", "namespace"], name="notification_of_gid"),
            models.Index(fields=["operation_id"], name="notification_of_operation"),
        ]


class RecoveryRun(models.Model):
    """The result of a node's latest startup recovery. The node dispatches nothing until recovery succeeds."""

    orbit_node_id = ExactTextField(primary_key=True, max_length=64, db_comment="ORBIT_NODE_ID")
    incarnation = IdField(db_comment="the incarnation of the node that ran it")
    error = models.CharField(max_length=1000, null=True, db_comment="why it failed; NULL: it succeeded")
    created_at = InstantField(db_comment="microseconds since the epoch, UTC")

    class Meta:
        db_table = "orbit_recovery_run"
        verbose_name = _("recovery")
        verbose_name_plural = _("recoveries")
