"""Models of the failures that wait for their `on_failure` tasks (docs/internals/decisions/on-failure.md)."""

from django.db import models

from tasks_app.fields import ExactTextField, IdField, InstantField
from tasks_app.models.constraints import at_least, not_empty


class FailureWatch(models.Model):
    """A handler whose failures are recorded, because a worker has an `on_failure` task for it."""

    watch_id = models.BigAutoField(primary_key=True, db_comment="surrogate key, which orbit_failure refers to")
    namespace_id = IdField(db_comment="the namespace that it belongs to")
    handler = ExactTextField(max_length=128, db_comment="printable, compared byte for byte")
    expires_at = InstantField(db_comment="when Orbit stops recording the handler's failures")

    class Meta:
        db_table = "orbit_failure_watch"
        default_permissions = ()
        constraints = [
            models.UniqueConstraint(fields=["handler", "namespace_id"], name="failure_watch_unique"),
            not_empty("failure_watch_handler_not_empty", "handler"),
        ]

    def __str__(self) -> str:
        return self.handler


class Failure(models.Model):
    """A task of a watched handler that has ended without success. It stays until a worker confirms it."""

    task_id = IdField(primary_key=True, db_comment="the task's ID")
    queue_id = IdField(db_comment="the task's queue")
    watch_id = models.BigIntegerField(db_comment="the orbit_failure_watch row of the task's handler")

    class Meta:
        db_table = "orbit_failure"
        default_permissions = ()
        indexes = [models.Index(fields=["watch_id", "task_id"], name="failure_of_watch")]
        constraints = [at_least("failure_watch_id_positive", "watch_id", 1)]

    def __str__(self) -> str:
        return self.task_id
