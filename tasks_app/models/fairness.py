"""Models of fairness keys (docs/internals/decisions/keys.md).

A task stores its key as text, so a key needs no row. Both tables are written only while the queue's row is locked.

A key has a `FairnessKey` row while it has its own settings or a hold, or has used part of its start rate. It has
`KeyBacklog` rows while it has tasks that a worker could claim.
"""

from django.db import models

from tasks_app import limits
from tasks_app.fields import ExactTextField, InstantField, Reference
from tasks_app.models.constraints import at_least, bucket_is_whole, in_range
from tasks_app.models.tenancy import Handler, Holdable, Queue, StartRated
from tasks_app.states import Lane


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
