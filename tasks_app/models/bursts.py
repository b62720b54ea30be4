"""The model of debounce groups (docs/internals/decisions/debounce.md).

A debounce group is the calls with one debounce key, of which only the last runs. The database calls it a burst.
"""

from django.db import models

from tasks_app.fields import IdField, InstantField


class Burst(models.Model):
    """The newest task of one queue, handler and debounce key. Its row lock serializes their submissions."""

    burst_id = IdField(primary_key=True, db_comment="first 32 hex digits of the SHA-256 of queue, handler and key")
    task_id = IdField(db_comment="the newest task; the burst is over once that task has started or ended")
    began_at = InstantField(db_comment="when the first task of the burst was accepted")

    class Meta:
        db_table = "orbit_burst"
        default_permissions = ()

    def __str__(self) -> str:
        return self.burst_id
