"""The model of tags (docs/internals/decisions/keys.md)."""

from django.db import models

from tasks_app.fields import AsciiField, ExactTextField, IdField
from tasks_app.models.constraints import not_empty


class TaskTag(models.Model):
    """One tag of one task, for finding the task. To show a task's tags, read `decode_tags(task.tags)`.

    `handler_ref` and `final_state` are copies from the task, so that an index alone can filter a tag's tasks by them.
    """

    pk = models.CompositePrimaryKey("task_id", "tag")
    namespace_id = IdField(db_comment="the task's namespace")
    tag = ExactTextField(max_length=128, db_comment="printable, compared byte for byte")
    task_id = IdField(db_comment="the task that has the tag")
    handler_ref = models.BigIntegerField(db_default=0, db_comment="the task's handler; 0: not recorded yet")
    final_state = AsciiField(
        max_length=9, db_default="", db_comment="the state in which the task ended; empty: not recorded yet"
    )

    class Meta:
        db_table = "orbit_task_tag"
        default_permissions = ()
        indexes = [
            models.Index(fields=["namespace_id", "tag", "task_id"], name="task_with_tag"),
            models.Index(fields=["final_state", "namespace_id", "tag", "task_id"], name="tag_by_state"),
            models.Index(
                fields=["handler_ref", "final_state", "namespace_id", "tag", "task_id"], name="tag_by_handler"
            ),
        ]
        constraints = [not_empty("task_tag_not_empty", "tag")]

    def __str__(self) -> str:
        return self.tag
