"""Models of what waits for a worker: endings to follow up, and inquiries about UNKNOWN tasks."""

from datetime import datetime, timedelta

from django.db import models

from tasks_app.contract.limits import EndingKind
from tasks_app.fields import AsciiField, ExactTextField, IdField, InstantField, LongTextField
from tasks_app.models.constraints import at_least, exactly_when, is_member, not_empty
from tasks_app.models.tasks import Task
from tasks_app.states import FINAL_STATES, Finding, InquiryKind, TaskState


class FailureWatch(models.Model):
    """A handler whose failures are recorded, because a worker has an `on_failure` task for it.

    If a worker has an `on_settled` task for it, the row keeps its sensitive payloads for that task.
    """

    watch_id = models.BigAutoField(primary_key=True, db_comment="surrogate key")
    namespace_id = IdField(db_comment="the namespace that it belongs to")
    handler = ExactTextField(max_length=128, db_comment="printable, compared byte for byte")
    expires_at = InstantField(db_comment="when Orbit stops recording the handler's failures")
    settlements_expire_at = InstantField(null=True, db_comment="when Orbit stops keeping payloads for on_settled")

    class Meta:
        db_table = "orbit_failure_watch"
        default_permissions = ()
        constraints = [
            models.UniqueConstraint(fields=["handler", "namespace_id"], name="failure_watch_unique"),
            not_empty("failure_watch_handler_not_empty", "handler"),
        ]

    def __str__(self) -> str:
        return self.handler


class Ending(models.Model):
    """The end of a task, or its unknown outcome. It stays until a worker confirms that it has followed it up."""

    ending_id = IdField(primary_key=True, db_comment="the task's ID for a FAILURE; otherwise the event's ID")
    namespace_id = IdField(db_comment="the namespace that it belongs to")
    kind = AsciiField(max_length=10, db_comment="FAILURE, SETTLEMENT or CELERY")
    handler_ref = models.BigIntegerField(db_comment="the task's orbit_handler row")
    task_id = IdField(db_comment="the task's ID")
    queue_id = IdField(db_comment="the task's queue")
    state = AsciiField(max_length=9, db_comment="the task's state when this was recorded")
    revision = models.BigIntegerField(db_comment="the task's revision when this was recorded")
    event_type = AsciiField(max_length=16, null=True, db_comment="see EventType in states.py; NULL for a FAILURE")

    class Meta:
        db_table = "orbit_ending"
        default_permissions = ()
        indexes = [
            models.Index(fields=["namespace_id", "kind", "handler_ref", "ending_id"], name="ending_to_follow"),
            models.Index(fields=["task_id"], name="ending_of_task"),
        ]
        constraints = [
            is_member("ending_kind_known", "kind", map(str, EndingKind)),
            is_member("ending_state_known", "state", sorted(map(str, {*FINAL_STATES, TaskState.UNKNOWN}))),
            at_least("ending_revision_positive", "revision", 1),
            exactly_when("ending_event_fits_kind", "event_type", condition=~models.Q(kind="FAILURE")),
        ]

    def __str__(self) -> str:
        return self.ending_id


class Inquiry(models.Model):
    """The latest inquiry about a task. It changes only while the task's row is locked."""

    task = models.OneToOneField(
        Task, primary_key=True, on_delete=models.DO_NOTHING, db_constraint=False, db_comment="the task's ID"
    )
    queue_id = IdField(db_comment="the task's queue")
    handler_ref = models.BigIntegerField(db_comment="the task's handler")
    kind = AsciiField(max_length=8, choices=InquiryKind.choices, db_comment="see InquiryKind in states.py")
    step = ExactTextField(max_length=128, null=True, db_comment="STEP: the name of the open step")
    # An atomic task that was about to end, for example by a cancel, becomes UNKNOWN until a worker has checked whether
    # it committed. This is the state that it was about to get. It is unrelated to the model `Ending`.
    ending = AsciiField(max_length=9, null=True, db_comment="ATOMIC: the task's final state if nothing was committed")
    after_ms = models.BigIntegerField(db_comment="how long the attempt's external calls may take to arrive")
    opened_at = InstantField(db_comment="when the task became UNKNOWN")
    heard_at = InstantField(db_comment="when the attempt last sent a message, or opened_at")
    runs_until = InstantField(db_comment="the attempt counts as running until this time")
    due_at = InstantField(null=True, db_comment="when to ask next; NULL: closed or left to an operator")
    asks = models.IntegerField(db_comment="number of times that a worker was asked")
    asked_at = InstantField(null=True, db_comment="when a worker was last asked; NULL: never, or closed")
    finding = AsciiField(
        max_length=9, null=True, choices=Finding.choices, db_comment="the last answer that did not settle the outcome"
    )
    message = LongTextField(null=True, db_comment="the error that came with that answer")
    answered_at = InstantField(null=True, db_comment="when that answer came")
    retries = LongTextField(
        default="{}", db_comment="JSON: number of restarts by step name; the empty name stands for the task"
    )

    class Meta:
        db_table = "orbit_inquiry"
        default_permissions = ()
        constraints = [
            is_member("inquiry_kind_known", "kind", InquiryKind.values),
            at_least("inquiry_after_not_negative", "after_ms", 0),
            exactly_when("inquiry_step_iff_about_step", "step", condition=models.Q(kind="STEP")),
            exactly_when("inquiry_finding_has_time", "answered_at", condition=models.Q(finding__isnull=False)),
        ]
        indexes = [models.Index(fields=["due_at", "queue_id", "handler_ref", "kind"], name="inquiry_to_ask")]

    def __str__(self) -> str:
        return self.task_id

    @property
    def conclusive_at(self) -> datetime:
        """A check that began before this time cannot prove NOT_DONE, because the work may still take effect."""
        if self.kind == InquiryKind.ATOMIC:
            return self.opened_at  # The worker that answers prevents the old attempts from committing.
        return max(self.heard_at + timedelta(milliseconds=self.after_ms), self.runs_until)
