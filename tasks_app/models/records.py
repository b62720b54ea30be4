"""Models of what is stored alongside a task (idempotency records, events, audit entries, logs), and of retention."""

from django.db import models
from django.db.models import Q

from tasks_app.fields import AsciiField, DigestField, ExactTextField, IdField, InstantField, LongTextField, Reference
from tasks_app.models.constraints import at_least, check, is_member
from tasks_app.models.tenancy import Namespace
from tasks_app.states import EventType, TaskState


class Operation(models.TextChoices):
    """The kinds of request that have idempotency keys. Each kind has its own set of keys."""

    TASK_SUBMIT = "task.submit"
    TASK_REPLAY = "task.replay"
    TASKS_REPLAY = "tasks.replay"
    PLAN_TRIGGER = "plan.trigger"
    PLAN_FIRE = "plan.fire"
    TASK_SIGNAL = "task.signal"


class IdempotencyRecord(models.Model):
    """Remembers an accepted request by its idempotency key, so that a repeat gets the same answer (the receipt)."""

    record_id = IdField(primary_key=True, db_comment="time-ordered, so that pruning can scan the primary key")
    namespace = Reference(Namespace, db_comment="the namespace that it belongs to")
    operation = AsciiField(
        max_length=16, choices=Operation.choices, db_comment="the kind of request; each kind has its own keys"
    )
    idempotency_key = AsciiField(max_length=128, db_comment="the caller's key")
    digest = DigestField(max_length=32, db_comment="SHA-256 of the normalised request")
    call_digest = AsciiField(max_length=128, null=True, db_comment="hashes of a task's call and of each option")
    task_id = IdField(null=True, db_comment="the accepted task; NULL for a bulk replay")
    queue_id = IdField(null=True, db_comment="the accepted task's queue")
    selection = LongTextField(null=True, db_comment="for a bulk replay, JSON list of the selected task IDs")
    created_at = InstantField(db_comment="when the request was accepted")

    class Meta:
        db_table = "orbit_idempotency_record"
        constraints = [
            models.UniqueConstraint(
                fields=["namespace", "operation", "idempotency_key"], name="idempotency_key_unique"
            ),
            check(
                "idempotency_record_has_receipt_or_selection",
                Q(task_id__isnull=False, queue_id__isnull=False, selection__isnull=True)
                | Q(task_id__isnull=True, selection__isnull=False),
            ),
        ]


class Event(models.Model):
    """A change to a task, written in the same transaction. Immutable except for its position."""

    event_id = IdField(primary_key=True, db_comment="32 hex digits, time-ordered by the database's clock")
    namespace = Reference(Namespace, db_comment="the namespace that it belongs to")
    task_id = IdField(db_comment="the task that changed")
    queue_id = IdField(db_comment="the task's queue")
    type = AsciiField(max_length=16, choices=EventType.choices, db_comment="see EventType in states.py")
    revision = models.BigIntegerField(db_comment="the task's revision after the event")
    state = AsciiField(max_length=9, choices=TaskState.choices, db_comment="the task's state after the event")
    created_at = InstantField(db_comment="when it was written, by the database's clock")
    data = LongTextField(null=True, db_comment="JSON object whose members depend on the type")
    position = models.BigIntegerField(
        null=True,
        db_comment="position in the namespace's event feed, assigned after the commit",
    )

    class Meta:
        db_table = "orbit_event"
        constraints = [
            # The type has no CHECK, because a migration that adds a type would then copy the largest table.
            is_member("event_state_known", "state", TaskState.values),
            at_least("event_revision_positive", "revision", 1),
            models.UniqueConstraint(fields=["namespace", "position"], name="event_position_unique"),
        ]
        indexes = [models.Index(fields=["task_id", "event_id"], name="event_of_task")]


class EventHead(models.Model):
    """The last position assigned in a namespace's feed. Its row lock serializes the assignment of positions."""

    namespace = models.OneToOneField(
        Namespace,
        primary_key=True,
        on_delete=models.DO_NOTHING,
        db_constraint=False,
        db_comment="the namespace that the feed belongs to",
    )
    position = models.BigIntegerField(default=0, db_comment="the last position assigned")

    class Meta:
        db_table = "orbit_event_head"


class FeedEntryKind(models.TextChoices):
    EVENT = "EVENT"
    OPERATION = "OPERATION"  # a status change in the lifecycle app


# With these rows, the feed detects a reader that has missed a deleted entry.
class FeedPruning(models.Model):
    """The latest entries of one kind and queue that retention has deleted from a namespace's feed."""

    namespace = Reference(Namespace, db_comment="the namespace that the feed belongs to")
    kind = AsciiField(max_length=9, choices=FeedEntryKind.choices, db_comment="EVENT or OPERATION")
    queue_id = IdField(db_default="", db_comment="the queue of the events; empty for operations, which have none")
    position = models.BigIntegerField(default=0, db_comment="the highest position that was deleted")
    sequenced_at = InstantField(null=True, db_comment="time of the newest deleted entry that had a position")
    unsequenced_at = InstantField(null=True, db_comment="time of the newest deleted entry that had no position")

    class Meta:
        db_table = "orbit_feed_pruning"
        default_permissions = ()
        constraints = [models.UniqueConstraint(fields=["namespace", "kind", "queue_id"], name="feed_pruning_of_queue")]


class ActorKind(models.TextChoices):
    CREDENTIAL = "CREDENTIAL", "Credential"
    USER = "USER", "User of the admin site"
    COMMAND = "COMMAND", "Management command"
    SYSTEM = "SYSTEM", "Orbit itself"


class AuditEntry(models.Model):
    """Records who changed an object and why. It is written in the same transaction, and never updated."""

    audit_id = IdField(primary_key=True, db_comment="32 hex digits, time-ordered")
    namespace = Reference(Namespace, null=True, db_comment="the affected namespace; NULL: not specific to one")
    actor_kind = AsciiField(max_length=10, choices=ActorKind.choices, db_comment="CREDENTIAL, USER, COMMAND or SYSTEM")
    actor = ExactTextField(max_length=150, db_comment="credential id, user name or command")
    action = AsciiField(max_length=64, db_comment="what was done, such as task.submit")
    object_type = AsciiField(max_length=32, db_comment="the kind of object, such as task, queue or plan")
    object_id = ExactTextField(max_length=64, db_comment="id of the object")
    request_id = IdField(null=True, db_comment="ID of the request that made the change")
    reason = models.CharField(max_length=1000, null=True, db_comment="the reason that the actor gave")
    revision_before = models.BigIntegerField(null=True, db_comment="the object's revision before the change")
    revision_after = models.BigIntegerField(null=True, db_comment="the object's revision after the change")
    data = LongTextField(null=True, db_comment="JSON object: what changed; no payloads, no secrets")
    created_at = InstantField(db_comment="when it was written, by the database's clock")

    class Meta:
        db_table = "orbit_audit_entry"
        permissions = [("export_audit", "Can export the audit trail")]
        constraints = [is_member("audit_actor_kind_known", "actor_kind", ActorKind.values)]
        indexes = [
            models.Index(fields=["object_id", "audit_id"], name="audit_of_object"),
            # Finds operators' actions, newest first, among millions of entries by credentials. New entries
            # are always appended to the range of their kind.
            models.Index(fields=["actor_kind", "audit_id"], name="audit_of_kind"),
        ]


class AuditPosition(models.Model):
    """At most one row: how far retention has searched the audit log for the entries of submissions.

    Those entries can be deleted sooner than the others. The position saves reading the remaining ones again.
    """

    position_id = models.SmallIntegerField(primary_key=True, db_comment="always 1")
    audit_id = IdField(db_comment="the entries up to this one are kept for ORBIT_RETAIN_AUDIT")

    class Meta:
        db_table = "orbit_audit_position"
        default_permissions = ()


class ShortHistory(models.Model):
    """At most one row: the state of `ORBIT_RETAIN_SUCCEEDED`, the shorter retention period of succeeded tasks.

    A new database has no row until a task is deleted under that period.
    """

    history_id = models.SmallIntegerField(primary_key=True, db_comment="always 1")
    needs_setting = models.BooleanField(
        default=False, db_comment="true for an older database, where the period applies only if it is set"
    )
    deleted_until = IdField(null=True, db_comment="the newest task that was deleted under this period")

    class Meta:
        db_table = "orbit_short_history"
        default_permissions = ()


class RetentionProgress(models.Model):
    """At most one row: which process runs retention, and how far it has read each table."""

    progress_id = models.SmallIntegerField(primary_key=True, db_comment="always 1")
    holder = IdField(db_comment="random ID of the process that last ran retention")
    held_until = InstantField(db_comment="when another process may take over")
    data = LongTextField(db_comment="JSON: the key at which each kind of row continues")

    class Meta:
        db_table = "orbit_retention_progress"
        default_permissions = ()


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
