"""Models of what retention leaves or has yet to do: pruned trees, and pending erasures."""

from django.db import models

from tasks_app.fields import IdField, InstantField


class Descendant(models.Model):
    """Links a task whose parent was deleted to its nearest remaining ancestor, so that a cancel still reaches it."""

    task_id = IdField(primary_key=True, db_comment="the task whose parent was deleted")
    ancestor_id = IdField(db_comment="its nearest ancestor that still exists")

    class Meta:
        db_table = "orbit_descendant"
        default_permissions = ()
        indexes = [models.Index(fields=["ancestor_id", "task_id"], name="descendant_of_ancestor")]

    def __str__(self) -> str:
        return self.task_id


class PrunedChildren(models.Model):
    """Counts the deleted children of a task that still exists."""

    parent_id = IdField(primary_key=True, db_comment="the task that submitted them")
    succeeded = models.BigIntegerField(db_comment="the number that succeeded")
    failed = models.BigIntegerField(db_comment="the number that failed, expired or were canceled")

    class Meta:
        db_table = "orbit_pruned_children"
        default_permissions = ()

    def __str__(self) -> str:
        return self.parent_id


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
