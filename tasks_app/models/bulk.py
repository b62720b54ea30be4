"""Models of bulk operations: a fixed selection of tasks, and the result for each.

A large selection is stored in several rows, called *parts*, so that storing a batch never rewrites all results. A
cancel makes two passes: the first leaves out the tasks whose end would let another start.
"""

from django.db import models
from django.db.models import F, Q

from tasks_app.fields import AsciiField, ExactTextField, IdField, InstantField, LongTextField
from tasks_app.models.constraints import at_least, check, is_member, only_when


class BulkVerb(models.TextChoices):
    REPLAY = "REPLAY", "Replay tasks"
    DISMISS = "DISMISS", "Dismiss tasks"
    CANCEL = "CANCEL", "Cancel tasks"
    RESOLVE = "RESOLVE", "Resolve tasks"
    RUN_NOW = "RUN_NOW", "Run tasks now"


class BulkOperation(models.Model):
    """A bulk operation, or one part of a large one. The first part says whether the operation is running."""

    IS_RUNNING = Q(run_at__isnull=False)

    bulk_id = IdField(primary_key=True, db_comment="32 hex digits, time-ordered")
    form_key = AsciiField(
        max_length=64, db_comment="identifies the confirmation form, so that posting it twice is harmless"
    )
    part = models.SmallIntegerField(db_default=0, db_comment="its number among the parts of the operation, from 0")
    verb = AsciiField(max_length=7, choices=BulkVerb.choices, db_comment="what is done to each task")
    actor = ExactTextField(max_length=150, db_comment="user who confirmed it")
    reason = models.CharField(max_length=1000, db_comment="the reason that the user gave")
    priority = models.SmallIntegerField(
        null=True, db_comment="for REPLAY, the priority of the new tasks; NULL: unchanged"
    )
    selection = LongTextField(db_comment="JSON list of [task id, namespace id, revision seen], in order; never changed")
    results = LongTextField(db_comment="JSON object that maps each task ID to [is done, message]")
    selected = models.IntegerField(db_comment="number of selected tasks")
    done = models.IntegerField(default=0, db_comment="number of tasks that the action was applied to")
    refused = models.IntegerField(default=0, db_comment="number of tasks for which the action was refused")
    created_at = InstantField(db_comment="when the selection was confirmed")
    updated_at = InstantField(db_comment="when the last batch was processed")
    children = models.BooleanField(db_default=False, db_comment="CANCEL: whether descendants are canceled too")
    children_canceled = models.IntegerField(
        db_default=0, db_comment="CANCEL: descendants that were canceled or asked to stop"
    )
    cancel_requested = models.IntegerField(
        db_default=0, db_comment="CANCEL: how many of the done tasks were running and were asked to stop"
    )
    first_pass = models.IntegerField(
        db_default=0, db_comment="CANCEL: number of tasks that the first of its two passes has handled"
    )
    left_out = models.IntegerField(
        db_default=0, db_comment="number of matching tasks beyond the selection's size limit"
    )
    decision = AsciiField(max_length=9, null=True, db_comment="RESOLVE: SUCCEEDED, FAILED or RETRY")
    run_at = InstantField(null=True, db_comment="when a node may run the next batch; NULL: stopped or completed")
    run_by = ExactTextField(max_length=150, null=True, db_comment="user who started or resumed it, whose rights apply")
    run_role = AsciiField(max_length=8, null=True, db_comment="role of run_by, if they are a project's user")
    run_application_id = IdField(null=True, db_comment="application of run_by, if they are a project's user")
    is_denied = models.BooleanField(
        db_default=False, db_comment="whether it stopped because run_by lost the permission"
    )

    class Meta:
        db_table = "orbit_bulk_operation"
        indexes = [
            models.Index(fields=["run_at"], name="bulk_to_run"),
        ]
        constraints = [
            models.UniqueConstraint(fields=["form_key", "part"], name="bulk_part_unique"),
            at_least("bulk_part_not_negative", "part", 0),
            only_when("bulk_only_first_part_runs", "run_at", condition=Q(part=0)),
            is_member("bulk_verb_known", "verb", BulkVerb.values),
            at_least("bulk_selected_positive", "selected", 1),
            check(
                "bulk_results_within_selection", Q(done__gte=0, refused__gte=0, selected__gte=F("done") + F("refused"))
            ),
        ]

    def __str__(self) -> str:
        return self.bulk_id


class StandingCancel(models.Model):
    """The filter of a bulk cancel, kept for the tasks that were still in an outbox."""

    cancel_id = IdField(primary_key=True, db_comment="32 hex digits, time-ordered")
    namespace_id = IdField(db_comment="the namespace of the tasks to cancel")
    enqueued_before = InstantField(db_comment="only tasks enqueued before this time match")
    criteria = LongTextField(db_comment="JSON object: the other conditions that a task must meet")
    actor_kind = AsciiField(max_length=10, db_comment="as in the audit log")
    actor = ExactTextField(max_length=150, db_comment="credential id or user name")
    reason = models.CharField(max_length=1000, null=True, db_comment="the reason that the actor gave")

    class Meta:
        db_table = "orbit_standing_cancel"
        default_permissions = ()
        indexes = [models.Index(fields=["namespace_id", "enqueued_before"], name="standing_cancel_by_time")]

    def __str__(self) -> str:
        return self.cancel_id


class CancelRemainder(models.Model):
    """A batch of descendants that a cancel of a large tree has found, and has had no time for."""

    remainder_id = IdField(primary_key=True, db_comment="32 hex digits, time-ordered")
    root_id = IdField(db_comment="the task whose tree is being canceled")
    follows_replays = models.BooleanField(db_comment="whether the cancel covers the replays of descendants")
    task_ids = LongTextField(db_comment="JSON list of the descendants' IDs")

    class Meta:
        db_table = "orbit_cancel_remainder"
        default_permissions = ()
        indexes = [models.Index(fields=["root_id", "follows_replays", "remainder_id"], name="remainder_of_root")]

    def __str__(self) -> str:
        return self.remainder_id
