"""The calls that share one debounced or unique task (docs/internals/decisions/workflows.md)."""

from django.db import models

from tasks_app.fields import ExactTextField, IdField


class Merge(models.Model):
    """Names the task that does the work of several calls. It exists only once a second call has arrived."""

    merge_id = IdField(primary_key=True, db_comment="the task of the first call")
    task_id = IdField(db_comment="the task that does the work; a debounced call replaces it")

    class Meta:
        db_table = "orbit_merge"
        default_permissions = ()

    def __str__(self) -> str:
        return self.merge_id


class MergedCall(models.Model):
    """One call of a merge. A call has a row without a tag, and a further row for each of its tags."""

    row_id = IdField(primary_key=True, db_comment="32 hex digits, time-ordered")
    merge_id = IdField(db_comment="the merge")
    namespace_id = IdField(db_comment="the task's namespace")
    call_id = IdField(db_comment="the task that the call created, or the reference of a call that joined a task")
    tag = ExactTextField(max_length=128, null=True, db_comment="one of the call's tags")
    is_withdrawn = models.BooleanField(db_default=False, db_comment="a cancel has reached the call")

    class Meta:
        db_table = "orbit_merged_call"
        default_permissions = ()
        indexes = [
            models.Index(fields=["merge_id", "is_withdrawn"], name="call_of_merge"),
            models.Index(fields=["call_id"], name="merged_call_by_id"),
            models.Index(fields=["namespace_id", "tag"], name="merged_call_with_tag"),
        ]

    def __str__(self) -> str:
        return self.call_id
