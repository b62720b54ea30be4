"""The model of pending erasures (docs/internals/decisions/history.md)."""

from django.db import models

from tasks_app.fields import IdField, InstantField


class Erasure(models.Model):
    """A sensitive task whose payload has yet to be erased.

    It is a separate table, because an index on the task table would need an entry for every other task too.
    """

    task_id = IdField(primary_key=True, db_comment="the task's ID")
    due_at = InstantField(db_comment="when to check whether the payload is still needed")

    class Meta:
        db_table = "orbit_erasure"
        default_permissions = ()
        indexes = [models.Index(fields=["due_at"], name="erasure_due")]

    def __str__(self) -> str:
        return self.task_id
