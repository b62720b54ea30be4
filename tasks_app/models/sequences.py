"""The models of sequences (docs/internals/decisions/keys.md)."""

from django.db import models
from django.db.models import F, Q

from tasks_app.fields import ExactTextField, IdField, InstantField
from tasks_app.models.constraints import at_least, check, not_empty, only_when


class TaskSequence(models.Model):
    """The tasks with one sequence key, which run in order. Its row lock protects their `SequencePlace` rows."""

    sequence_id = IdField(primary_key=True, db_comment="first 32 hex digits of the SHA-256 of namespace and key")
    namespace_id = IdField(db_comment="the namespace of its tasks")
    sequence_key = ExactTextField(max_length=128, db_comment="printable, compared byte for byte")
    head_id = IdField(db_comment="the first task in the sequence")
    head_position = models.BigIntegerField(db_comment="the position of the first task")
    last_position = models.BigIntegerField(db_comment="the highest position assigned")
    halted_at = InstantField(null=True, db_comment="when a dead letter at its head halted it")
    recheck_at = InstantField(null=True, db_comment="set if the first task may still need to be made ready")

    class Meta:
        db_table = "orbit_sequence"
        default_permissions = ()
        indexes = [
            models.Index(fields=["halted_at"], name="sequence_halted"),
            models.Index(fields=["recheck_at"], name="sequence_to_recheck"),
        ]
        constraints = [
            not_empty("sequence_key_not_empty", "sequence_key"),
            at_least("sequence_head_position_positive", "head_position", 1),
            # A new row has no head until its transaction gives out the first position.
            check(
                "sequence_head_not_after_last",
                Q(head_position__lte=F("last_position")) | Q(head_id="", head_position=F("last_position") + 1),
            ),
            only_when("sequence_halted_only_with_head", "halted_at", condition=~Q(head_id="")),
        ]

    def __str__(self) -> str:
        return self.sequence_key


class SequencePlace(models.Model):
    """The position in a sequence of an unfinished task, or of a dead letter that halts the sequence."""

    task_id = IdField(primary_key=True, db_comment="the task's ID")
    sequence_id = IdField(db_comment="the sequence that the task is in")
    position = models.BigIntegerField(db_comment="increases in the order in which tasks were accepted")
    due_at = InstantField(null=True, db_comment="the end of the task's own delay; NULL: it has none")

    class Meta:
        db_table = "orbit_sequence_place"
        default_permissions = ()
        indexes = [models.Index(fields=["sequence_id", "position"], name="place_in_sequence")]
        constraints = [at_least("place_position_positive", "position", 1)]

    def __str__(self) -> str:
        return self.task_id
