"""Models of the endings that wait for a worker's follow-up (docs/internals/decisions/workflows.md)."""

from django.db import models

from tasks_app.contract.endings import EndingKind
from tasks_app.fields import AsciiField, ExactTextField, IdField, InstantField
from tasks_app.models.constraints import at_least, exactly_when, is_member, not_empty
from tasks_app.states import FINAL_STATES, TaskState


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
