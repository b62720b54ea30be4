"""Models of the keys that merge, order and label tasks, and of fairness keys (docs/internals/decisions/keys.md).

Calls *merge* if one task does their work: a call joins the unfinished task with its unique key, or replaces the
unstarted one with its debounce key.

A task stores its fairness key as text, so a key needs no row. It has a `FairnessKey` row while it has its own settings
or a hold, or has used part of its start rate. It has `KeyBacklog` rows while it has tasks that a worker could claim.
Both tables are written only while the queue's row is locked.
"""

from django.db import models
from django.db.models import F, Q

from tasks_app import limits
from tasks_app.fields import AsciiField, ExactTextField, IdField, InstantField, Reference
from tasks_app.models.constraints import at_least, bucket_is_whole, check, in_range, not_empty, only_when
from tasks_app.models.tenancy import Handler, Holdable, Queue, StartRated
from tasks_app.states import Lane


class UniqueKey(models.Model):
    """The newest task of one queue, handler and unique key. Its row lock serializes submissions with that key."""

    key_id = IdField(primary_key=True, db_comment="first 32 hex digits of the SHA-256 of queue, handler and key")
    task_id = IdField(null=True, db_comment="the newest task; the key is free once it has ended")

    class Meta:
        db_table = "orbit_unique_key"
        default_permissions = ()

    def __str__(self) -> str:
        return self.key_id


class JoinedCall(models.Model):
    """Maps the reference of a submission to the existing task that it joined through a unique key."""

    call_id = IdField(primary_key=True, db_comment="32 hex digits, time-ordered")
    namespace_id = IdField(db_comment="the task's namespace")
    reference = IdField(db_comment="the first 32 hex digits of the idempotency key's SHA-256")
    task_id = IdField(db_comment="the task that it joined")

    class Meta:
        db_table = "orbit_joined_call"
        default_permissions = ()
        indexes = [models.Index(fields=["reference", "namespace_id"], name="joined_call_by_reference")]

    def __str__(self) -> str:
        return self.call_id


class Burst(models.Model):
    """The newest task of one queue, handler and debounce key. Its row lock serializes their submissions."""

    burst_id = IdField(primary_key=True, db_comment="first 32 hex digits of the SHA-256 of queue, handler and key")
    task_id = IdField(db_comment="the newest task; the burst is over once that task has started or ended")
    began_at = InstantField(db_comment="when the first task of the burst was accepted")
    outbox_id = IdField(null=True, db_comment="the outbox of the latest call that came from one")
    outbox_position = models.BigIntegerField(null=True, db_comment="the position of that call in its outbox")
    written_at = InstantField(null=True, db_comment="when that call was written, by its project's clock")

    class Meta:
        db_table = "orbit_burst"
        indexes = [models.Index(fields=["task_id"], name="burst_by_task")]
        default_permissions = ()

    def __str__(self) -> str:
        return self.burst_id


class SchedulePosition(models.Model):
    """The latest change of one schedule from one outbox. It outlasts the plan, so that a deletion stays in force."""

    schedule_id = IdField(primary_key=True, db_comment="a hash of the namespace, the outbox and the schedule")
    outbox_id = IdField(db_comment="the outbox of the change")
    outbox_position = models.BigIntegerField(db_comment="the position of the change in its outbox")
    written_at = InstantField(db_comment="when the change was written, by its project's clock")
    updated_at = InstantField(db_comment="when a change last arrived")

    class Meta:
        db_table = "orbit_schedule_position"
        default_permissions = ()
        constraints = [
            models.CheckConstraint(name="schedule_position_not_negative", condition=models.Q(outbox_position__gte=0))
        ]

    def __str__(self) -> str:
        return self.schedule_id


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


class FairnessKey(StartRated, Holdable, models.Model):
    """The settings that one key has instead of its queue's defaults, and what is left of its start rate."""

    key_ref = models.BigAutoField(primary_key=True, db_comment="surrogate key; tasks do not refer to it")
    queue = Reference(Queue, db_comment="the queue that the key belongs to")
    fairness_key = ExactTextField(max_length=128, db_comment="printable, compared byte for byte")
    weight = models.SmallIntegerField(default=1, db_comment="the key's relative share of the queue's slots")
    paused = models.BooleanField(default=False, db_comment="whether the key's tasks are kept from starting")
    max_running = models.BigIntegerField(
        null=True, db_comment="maximum number of reserved or running tasks; NULL: the queue's default"
    )
    start_rate_starts = models.BigIntegerField(null=True, db_comment="starts per period; NULL: queue default")
    start_rate_per_ms = models.BigIntegerField(null=True, db_comment="length of the period; NULL: queue default")
    tokens = models.BigIntegerField(
        null=True, db_comment="starts left at tokens_at, in millionths; NULL: the bucket is full"
    )
    tokens_at = InstantField(default=0, db_comment="when tokens was computed")
    expires_at = InstantField(null=True, db_comment="when the row can be deleted; NULL while it holds settings")
    held_until = InstantField(null=True, db_comment="the end of a hold set by a snooze; no task starts before it")

    class Meta:
        db_table = "orbit_fairness_key"
        default_permissions = ()
        constraints = [
            models.UniqueConstraint(fields=["queue", "fairness_key"], name="fairness_key_unique"),
            in_range("fairness_key_weight_in_range", "weight", limits.KEY_WEIGHT_MIN, limits.KEY_WEIGHT_MAX),
            at_least("fairness_key_max_running_not_negative", "max_running", 0, null=True),
            at_least("fairness_key_tokens_not_negative", "tokens", 0, null=True),
            bucket_is_whole("fairness_key_start_rate_is_whole"),
        ]
        indexes = [models.Index(fields=["expires_at", "queue"], name="fairness_key_to_expire")]

    def __str__(self) -> str:
        return self.fairness_key


class KeyBacklog(models.Model):
    """Records that a key has claimable tasks of one lane, handler and tier, and where the key ranks in its queue.

    The table lets a claim find the next keys in one seek. Every column except the turn can be recomputed from the
    tasks.
    """

    backlog_ref = models.BigAutoField(primary_key=True, db_comment="surrogate key")
    queue = Reference(Queue, db_comment="the queue of the tasks")
    fairness_key = ExactTextField(max_length=128, db_comment="the key of the tasks")
    lane = models.SmallIntegerField(choices=Lane.choices, db_comment="the lane of the tasks: 0 or 1")
    handler = Reference(Handler, db_column="handler_ref", db_comment="the handler of the tasks")
    tier = models.SmallIntegerField(db_comment="the tier of the tasks")
    share = models.BigIntegerField(db_comment="slots held relative to the key's weight; the lowest goes first")
    turn = models.BigIntegerField(db_comment="position in the queue's round robin; decides between equal shares")
    turn_at = InstantField(db_comment="when the key got this turn; decides between equal turns")
    opens_at = InstantField(db_comment="when the key's limits allow the next start; 0: now")

    class Meta:
        db_table = "orbit_key_backlog"
        default_permissions = ()
        constraints = [
            models.UniqueConstraint(
                fields=["queue", "fairness_key", "lane", "handler", "tier"], name="key_backlog_unique"
            ),
            in_range("key_backlog_lane_is_claimable", "lane", Lane.OPEN.value, Lane.KEYED.value),
        ]
        indexes = [
            models.Index(
                fields=["queue", "opens_at", "lane", "handler", "tier", "share", "turn", "turn_at"],
                name="key_backlog_in_order",
            )
        ]

    def __str__(self) -> str:
        return self.fairness_key
