"""The models of debounce groups (docs/internals/decisions/keys.md), and of the order of changes of schedules."""

from django.db import models

from tasks_app.fields import IdField, InstantField


class Burst(models.Model):
    """The newest task of one queue, handler and debounce key. Its row lock serializes their submissions."""

    burst_id = IdField(primary_key=True, db_comment="first 32 hex digits of the SHA-256 of queue, handler and key")
    task_id = IdField(db_comment="the newest task; the burst is over once that task has started or ended")
    began_at = InstantField(db_comment="when the first task of the burst was accepted")
    outbox_id = IdField(null=True, db_comment="the outbox of the latest call that came from one")
    outbox_position = models.BigIntegerField(null=True, db_comment="the position of that call in its outbox")
    written_at = InstantField(null=True, db_comment="when that call was written, by its project's clock")

    class Meta:
        db_table = "orbit_burst"
        indexes = [models.Index(fields=["task_id"], name="burst_by_task")]
        default_permissions = ()

    def __str__(self) -> str:
        return self.burst_id


class SchedulePosition(models.Model):
    """The latest change of one schedule from one outbox. It outlasts the plan, so that a deletion stays in force."""

    schedule_id = IdField(primary_key=True, db_comment="a hash of the namespace, the outbox and the schedule")
    outbox_id = IdField(db_comment="the outbox of the change")
    outbox_position = models.BigIntegerField(db_comment="the position of the change in its outbox")
    written_at = InstantField(db_comment="when the change was written, by its project's clock")
    updated_at = InstantField(db_comment="when a change last arrived")

    class Meta:
        db_table = "orbit_schedule_position"
        default_permissions = ()
        constraints = [
            models.CheckConstraint(name="schedule_position_not_negative", condition=models.Q(outbox_position__gte=0))
        ]

    def __str__(self) -> str:
        return self.schedule_id
