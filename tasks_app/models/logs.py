"""The model of task logs: what a handler wrote while it ran."""

from django.db import models

from tasks_app.fields import IdField, InstantField, LongTextField
from tasks_app.models.constraints import at_least


class TaskLog(models.Model):
    """The newest lines of one attempt, at most `LOG_BYTES_MAX`. Never written in a state transition's transaction."""

    attempt_id = IdField(primary_key=True, db_comment="time-ordered, so that pruning can scan the primary key")
    content = LongTextField(db_comment="the lines as the worker sent them, each ending in a line break")
    dropped = models.IntegerField(default=0, db_comment="number of older lines dropped to stay within the size limit")
    written_at = InstantField(db_comment="when lines were last added")

    class Meta:
        db_table = "orbit_task_log"
        default_permissions = ()
        constraints = [at_least("task_log_dropped_not_negative", "dropped", 0)]
