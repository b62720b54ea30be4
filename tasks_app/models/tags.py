"""The model of tags (docs/internals/decisions/tags.md)."""

from django.db import models

from tasks_app.fields import ExactTextField, IdField
from tasks_app.models.constraints import not_empty


class TaskTag(models.Model):
    """One tag of one task, for finding the task. To show a task's tags, read `decode_tags(task.tags)`."""

    pk = models.CompositePrimaryKey("task_id", "tag")
    namespace_id = IdField(db_comment="the task's namespace")
    tag = ExactTextField(max_length=128, db_comment="printable, compared byte for byte")
    task_id = IdField(db_comment="the task that has the tag")

    class Meta:
        db_table = "orbit_task_tag"
        default_permissions = ()
        indexes = [models.Index(fields=["namespace_id", "tag", "task_id"], name="task_with_tag")]
        constraints = [not_empty("task_tag_not_empty", "tag")]

    def __str__(self) -> str:
        return self.tag
