"""Models of the lifecycle: storage nodes, intents, downloads, and the records that belong to them."""

from collections.abc import Iterable
from typing import Self, TypeVar

from django.db import models
from django.db.models import Q
from django.utils.translation import gettext_lazy as _

from lifecycle_app import limits
from lifecycle_app.states import (
    DELETING,
    HAS_TASK,
    NOT_CERTAIN,
    RELEASED,
    TEXTS,
    AckResult,
    DisplayStatus,
    IntentState,
    StorageProtocol,
)
from tasks_app.databases.index_hints import Opaque
from tasks_app.fields import AsciiField, ExactTextField, IdField, InstantField, LongTextField, Reference
from tasks_app.models import Credential, Namespace
from tasks_app.models.constraints import at_least, exactly_when, in_range, is_member, only_when

M = TypeVar("M", bound=models.Model)

STATUS_CHOICES = [(status.value, TEXTS[status]["en"]) for status in DisplayStatus]

WEEK_LENGTH = len("2026-W48")
# SUBMITTING is never announced. The last two statuses say that the row no longer exists.
_NOTIFIED = [
    *(choice for choice in STATUS_CHOICES if choice[0] != DisplayStatus.SUBMITTING),
    ("DELETED", _("Deleted")),
    (RELEASED, _("Released")),
]


class StorageNode(models.Model):
    """A storage node, created when it first authenticates. `connection_id` is its current connection."""

    storage_node_id = IdField(primary_key=True, db_comment="32 hex digits, time-ordered")
    namespace = Reference(Namespace, db_comment="the namespace that it belongs to")
    name = ExactTextField(
        max_length=limits.STORAGE_NODE_NAME_LENGTH_MAX, db_comment="printable, unique in the namespace"
    )
    credential = Reference(Credential, db_comment="the credential that it last authenticated with")
    protocol = AsciiField(
        max_length=11, choices=StorageProtocol.choices, db_comment="the protocol negotiated on its last connection"
    )
    connection_id = IdField(null=True, db_comment="its newest connection; NULL: not connected")
    orbit_node_id = ExactTextField(max_length=64, db_comment="Orbit node that holds, or held, the connection")
    orbit_incarnation = IdField(db_comment="incarnation of that node")
    connected_at = InstantField(db_comment="when its newest connection was authenticated")
    last_seen_at = InstantField(db_comment="time of its last frame, report or heartbeat")
    disconnected_at = InstantField(null=True, db_comment="when Orbit noticed the end of its last connection")
    created_at = InstantField(db_comment="microseconds since the epoch, UTC")

    class Meta:
        db_table = "orbit_storage_node"
        constraints = [
            models.UniqueConstraint(fields=["namespace", "name"], name="storage_node_name_unique"),
            is_member("storage_node_protocol_known", "protocol", StorageProtocol.values),
        ]
        indexes = [models.Index(fields=["orbit_node_id", "connection_id"], name="storage_node_of_orbit_node")]

    def __str__(self) -> str:
        return self.name


class GidQuerySet(models.QuerySet[M]):
    """Finds rows by gid. `Opaque` keeps PostgreSQL from choosing a bad index for a tenant that its statistics lack."""

    def of(self, namespace_id: str, gid: int) -> Self:
        return self.filter(namespace_id=Opaque(namespace_id), gid=gid)

    def of_gids(self, namespace_id: str, gids: Iterable[int | str]) -> Self:
        return self.filter(namespace_id=Opaque(namespace_id), gid__in=gids)


def _state_in(states: frozenset[IntentState]) -> Q:
    return Q(state__in=sorted(state.value for state in states))


class Delivery(models.TextChoices):
    NONE = "NONE", _("Nothing to deliver")
    WAITING = "WAITING", _("To be delivered")  # Resent on each connection until a report is applied.
    SETTLED = "SETTLED", _("Answered by the node")


class LifecycleTask(models.Model):
    """A download as callers see it. The row exists until its intent is DELETED."""

    task_id = IdField(_("row id"), primary_key=True, db_comment="32 hex digits, time-ordered")
    namespace = Reference(Namespace, db_comment="the namespace that it belongs to")
    gid = models.BigIntegerField(db_comment="positive integer that identifies the download")
    name = ExactTextField(max_length=limits.NAME_LENGTH_MAX, db_comment="printable name, for users and storage nodes")
    requester = ExactTextField(max_length=limits.REQUESTER_LENGTH_MAX, db_comment="who requested the download")
    status = AsciiField(max_length=19, choices=STATUS_CHOICES, db_comment="the status that users see")
    progress = models.SmallIntegerField(default=0, db_comment="percent, as the storage node reported it")
    storage_node = Reference(StorageNode, null=True, db_comment="the storage node that it is assigned to; set once")
    delivery = AsciiField(
        max_length=7,
        choices=Delivery.choices,
        default=Delivery.NONE,
        db_comment="whether a command must be sent to the storage node",
    )
    sent_connection_id = IdField(null=True, db_comment="the connection on which the command was last sent")
    sent_at = InstantField(null=True, db_comment="when the command was last sent")
    created_at = InstantField(db_comment="microseconds since the epoch, UTC")
    updated_at = InstantField(db_comment="microseconds since the epoch, UTC")

    objects = GidQuerySet.as_manager()

    class Meta:
        db_table = "orbit_lifecycle_task"
        verbose_name = _("lifecycle row")
        verbose_name_plural = _("lifecycle rows")
        constraints = [
            models.UniqueConstraint(fields=["namespace", "gid"], name="lifecycle_task_gid_unique"),
            at_least("lifecycle_task_gid_positive", "gid", limits.GID_MIN),
            is_member("lifecycle_task_status_known", "status", [status.value for status in DisplayStatus]),
            in_range("lifecycle_task_progress_is_percent", "progress", 0, 100),
            is_member("lifecycle_task_delivery_known", "delivery", Delivery.values),
            # An uncertain operation is never sent to a storage node, even if the code has a bug.
            models.CheckConstraint(
                name="lifecycle_task_uncertain_is_not_delivered",
                condition=~Q(status__in=[DisplayStatus.SUBMITTING.value, DisplayStatus.SUBMIT_UNKNOWN.value])
                | Q(delivery=Delivery.NONE.value),
            ),
            models.CheckConstraint(
                name="lifecycle_task_sent_together",
                condition=Q(sent_connection_id__isnull=True, sent_at__isnull=True)
                | Q(sent_connection_id__isnull=False, sent_at__isnull=False),
            ),
        ]
        indexes = [
            models.Index(fields=["delivery", "storage_node"], name="lifecycle_task_to_deliver"),
            models.Index(fields=["storage_node", "status"], name="lifecycle_task_of_node"),
            models.Index(fields=["namespace", "requester", "status"], name="lifecycle_task_of_requester"),
        ]

    def __str__(self) -> str:
        return f"{self.gid} {self.name}"


class OperationIntent(models.Model):
    intent_id = IdField(primary_key=True, db_comment="32 hex digits, time-ordered")
    namespace = Reference(Namespace, db_comment="the namespace that it belongs to")
    gid = models.BigIntegerField(db_comment="positive 63-bit integer, unique in the namespace")
    operation_id = IdField(db_comment="one per generation; time-ordered unless adopted from a report")
    state = AsciiField(max_length=14, choices=IntentState.choices, db_comment="changed by domain/transitions.py only")
    delete_operation_id = IdField(null=True, db_comment="ID of the deletion, which its retries reuse")
    task = Reference(LifecycleTask, null=True, db_comment="the visible row; NULL once the intent is DELETED")
    last_revision = models.BigIntegerField(default=0, db_comment="newest revision that a storage node reported")
    legacy = models.BooleanField(default=False, db_comment="if true, reports without an operation ID apply to it")
    quantity = models.BigIntegerField(default=1, db_comment="the usage to charge once the submission is certain")
    owner_node_id = ExactTextField(max_length=64, db_comment="the Orbit node that makes the single upstream call")
    owner_incarnation = IdField(db_comment="that node's incarnation; no other process knows the outcome")
    evidence = LongTextField(null=True, db_comment="JSON list of facts that help an operator to reconcile; no secrets")
    tombstone = LongTextField(null=True, db_comment="JSON: the previous generation, kept until this one is certain")
    created_at = InstantField(db_comment="when this generation began, in microseconds since the epoch")
    updated_at = InstantField(db_comment="microseconds since the epoch, UTC")
    submitted_at = InstantField(null=True, db_comment="when the submission became certain")

    objects = GidQuerySet.as_manager()

    class Meta:
        db_table = "orbit_operation_intent"
        permissions = [("reconcile_operationintent", "Can reconcile operation intents")]
        constraints = [
            models.UniqueConstraint(fields=["namespace", "gid"], name="intent_gid_unique"),
            models.UniqueConstraint(fields=["operation_id"], name="intent_operation_id_unique"),
            models.UniqueConstraint(fields=["delete_operation_id"], name="intent_delete_operation_id_unique"),
            at_least("intent_gid_positive", "gid", limits.GID_MIN),
            is_member("intent_state_known", "state", IntentState.values),
            exactly_when(
                "intent_delete_operation_id_iff_deleting", "delete_operation_id", condition=_state_in(DELETING)
            ),
            exactly_when("intent_task_iff_not_deleted", "task", condition=_state_in(HAS_TASK)),
            only_when("intent_submitted_at_only_if_certain", "submitted_at", condition=~_state_in(NOT_CERTAIN)),
            models.CheckConstraint(
                name="intent_submitted_at_if_submitted",
                condition=~_state_in(HAS_TASK - NOT_CERTAIN) | Q(submitted_at__isnull=False),
            ),
            only_when("intent_tombstone_only_if_uncertain", "tombstone", condition=_state_in(NOT_CERTAIN)),
            at_least("intent_last_revision_not_negative", "last_revision", 0),
            in_range("intent_quantity_in_range", "quantity", 0, limits.QUANTITY_MAX),
        ]
        indexes = [
            models.Index(fields=["namespace", "operation_id"], name="intent_newest"),
            models.Index(fields=["namespace", "state", "operation_id"], name="intent_newest_of_state"),
            # Recovery looks for RESERVED and SUBMITTING, operators for UNKNOWN and DELETE_PENDING, oldest first.
            models.Index(fields=["state", "operation_id"], name="intent_waiting"),
        ]

    def __str__(self) -> str:
        return f"{self.gid} {self.get_state_display()}"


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
