"""What remains of the tasks that retention has deleted from a tree (docs/internals/decisions/history.md)."""

from django.db import models

from tasks_app.fields import IdField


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
