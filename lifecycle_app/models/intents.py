"""The two records of a download: its intent and its visible row."""

from collections.abc import Iterable
from typing import Self, TypeVar

from django.db import models
from django.db.models import Q
from django.utils.translation import gettext_lazy as _

from lifecycle_app import limits
from lifecycle_app.models.storage_nodes import StorageNode
from lifecycle_app.states import DELETING, HAS_TASK, NOT_CERTAIN, IntentState
from lifecycle_app.statuses import TEXTS, DisplayStatus
from tasks_app.databases.index_hints import Opaque
from tasks_app.fields import AsciiField, ExactTextField, IdField, InstantField, LongTextField, Reference
from tasks_app.models import Namespace
from tasks_app.models.constraints import at_least, exactly_when, in_range, is_member, only_when

M = TypeVar("M", bound=models.Model)

STATUS_CHOICES = [(status.value, TEXTS[status]["en"]) for status in DisplayStatus]


class GidQuerySet(models.QuerySet[M]):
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
