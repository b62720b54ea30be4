"""The models of unique keys (docs/internals/decisions/keys.md)."""

from django.db import models

from tasks_app.fields import IdField


class UniqueKey(models.Model):
    """The newest task of one queue, handler and unique key. Its row lock serializes submissions with that key."""

    key_id = IdField(primary_key=True, db_comment="first 32 hex digits of the SHA-256 of queue, handler and key")
    task_id = IdField(null=True, db_comment="the newest task; the key is free once it has ended")

    class Meta:
        db_table = "orbit_unique_key"
        default_permissions = ()

    def __str__(self) -> str:
        return self.key_id


class JoinedCall(models.Model):
    """Maps the reference of a submission to the existing task that it joined through a unique key."""

    call_id = IdField(primary_key=True, db_comment="32 hex digits, time-ordered")
    namespace_id = IdField(db_comment="the task's namespace")
    reference = IdField(db_comment="the first 32 hex digits of the idempotency key's SHA-256")
    task_id = IdField(db_comment="the task that it joined")

    class Meta:
        db_table = "orbit_joined_call"
        default_permissions = ()
        indexes = [models.Index(fields=["reference", "namespace_id"], name="joined_call_by_reference")]

    def __str__(self) -> str:
        return self.call_id
