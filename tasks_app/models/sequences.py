"""The models of sequences (docs/internals/decisions/sequences.md)."""

from django.db import models

from tasks_app.fields import ExactTextField, IdField, InstantField


class TaskSequence(models.Model):
    """A sequence in which at least one task has a place. Its row lock protects the places."""

    sequence_id = IdField(primary_key=True, db_comment="first 32 hex digits of the SHA-256 of namespace and key")
    namespace_id = IdField(db_comment="of its tasks")
    sequence_key = ExactTextField(max_length=128, db_comment="printable, compared byte for byte")
    head_id = IdField(db_comment="the task in the first place")
    head_position = models.BigIntegerField(db_comment="of the first place")
    last_position = models.BigIntegerField(db_comment="the highest one given out")
    halted_at = InstantField(null=True, db_comment="since when the head is a dead letter")
    recheck_at = InstantField(null=True, db_comment="set if the head may not have been woken")

    class Meta:
        db_table = "orbit_sequence"
        default_permissions = ()
        indexes = [
            models.Index(fields=["halted_at"], name="sequence_halted"),
            models.Index(fields=["recheck_at"], name="sequence_to_recheck"),
        ]

    def __str__(self) -> str:
        return self.sequence_key


class SequencePlace(models.Model):
    """The place of a task that is unfinished, or of a dead letter that halts its sequence."""

    task_id = IdField(primary_key=True, db_comment="the task that has the place")
    sequence_id = IdField(db_comment="in which sequence")
    position = models.BigIntegerField(db_comment="rises in the order of acceptance")
    due_at = InstantField(null=True, db_comment="the end of the task's own delay; NULL: it has none")

    class Meta:
        db_table = "orbit_sequence_place"
        default_permissions = ()
        indexes = [models.Index(fields=["sequence_id", "position"], name="place_in_sequence")]

    def __str__(self) -> str:
        return self.task_id
