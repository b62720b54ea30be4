"""Models of the failures that wait for their `on_failure` tasks (docs/internals/decisions/on-failure.md)."""

from django.db import models

from tasks_app.fields import ExactTextField, IdField, InstantField


class FailureWatch(models.Model):
    """A handler whose failures workers ask for."""

    watch_id = models.BigAutoField(primary_key=True, db_comment="stands for the handler in its failures")
    namespace_id = IdField(db_comment="tenant")
    handler = ExactTextField(max_length=128, db_comment="printable, compared byte for byte")
    expires_at = InstantField(db_comment="later failures are not recorded")

    class Meta:
        db_table = "orbit_failure_watch"
        default_permissions = ()
        constraints = [models.UniqueConstraint(fields=["handler", "namespace_id"], name="failure_watch_unique")]

    def __str__(self) -> str:
        return self.handler


class Failure(models.Model):
    """A task of a watched handler that has ended without success. It stays until a worker confirms it."""

    task_id = IdField(primary_key=True, db_comment="which task")
    queue_id = IdField(db_comment="its queue")
    watch_id = models.BigIntegerField(db_comment="the watch of its handler")

    class Meta:
        db_table = "orbit_failure"
        default_permissions = ()
        indexes = [models.Index(fields=["watch_id", "task_id"], name="failure_of_watch")]

    def __str__(self) -> str:
        return self.task_id
