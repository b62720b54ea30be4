"""Adds fairness keys. The columns and the index of `orbit_task` neither copy the table nor block writes to it.

New columns are nullable or have database defaults, so older nodes can still insert rows.
"""

from django.db import migrations
from django.db.models import (
    BigAutoField,
    BigIntegerField,
    BooleanField,
    Index,
    Model,
    SmallIntegerField,
    UniqueConstraint,
)

from tasks_app.fields import ExactTextField, IdField, InstantField, Reference
from tasks_app.models.constraints import at_least, bucket_is_whole, in_range
from tasks_app.models.tenancy import StartRated

LANES = [
    (0, "open"),
    (1, "open, with a resource key that has a free permit"),
    (2, "held: its resource key has no free permit"),
    (3, "yielded: to be seen again at `visible_at`"),
    (4, "back-off: waits for its next try"),
]
IN_ORDER = ["tier", "dispatch_at", "available_at", "task_id"]


class Migration(migrations.Migration):
    dependencies = [("tasks_app", "0017_bulk_cancel")]

    operations = [
        migrations.CreateModel(
            name="FairnessKey",
            fields=[
                (
                    "key_ref",
                    BigAutoField(db_comment="row number; tasks do not refer to it", primary_key=True, serialize=False),
                ),
                ("queue", Reference(db_comment="the queue that the key belongs to", to="tasks_app.queue")),
                ("fairness_key", ExactTextField(db_comment="printable, compared byte for byte", max_length=128)),
                ("weight", SmallIntegerField(db_comment="share of the queue's slots", default=1)),
                ("paused", BooleanField(db_comment="whether the key's tasks are kept from starting", default=False)),
                (
                    "max_running",
                    BigIntegerField(db_comment="most tasks reserved or running; NULL: queue default", null=True),
                ),
                ("start_rate_starts", BigIntegerField(db_comment="starts per period; NULL: queue default", null=True)),
                (
                    "start_rate_per_ms",
                    BigIntegerField(db_comment="length of the period; NULL: queue default", null=True),
                ),
                ("tokens", BigIntegerField(db_comment="starts left at tokens_at, in millionths; NULL: all", null=True)),
                ("tokens_at", InstantField(db_comment="when tokens was computed", default=0)),
                (
                    "expires_at",
                    InstantField(db_comment="when the row can be deleted; NULL while it holds settings", null=True),
                ),
            ],
            options={
                "db_table": "orbit_fairness_key",
                "default_permissions": (),
                "constraints": [
                    UniqueConstraint(fields=("queue", "fairness_key"), name="fairness_key_unique"),
                    in_range("fairness_key_weight_in_range", "weight", 1, 100),
                    at_least("fairness_key_max_running_not_negative", "max_running", 0, null=True),
                    at_least("fairness_key_tokens_not_negative", "tokens", 0, null=True),
                    bucket_is_whole("fairness_key_start_rate_is_whole"),
                ],
            },
            bases=(StartRated, Model),
        ),
        migrations.AddIndex("fairnesskey", Index(fields=["expires_at", "queue"], name="fairness_key_to_expire")),
        migrations.CreateModel(
            name="KeyBacklog",
            fields=[
                ("backlog_ref", BigAutoField(db_comment="row number", primary_key=True, serialize=False)),
                ("queue", Reference(db_comment="the queue of the tasks", to="tasks_app.queue")),
                ("fairness_key", ExactTextField(db_comment="the key of the tasks", max_length=128)),
                ("lane", SmallIntegerField(choices=LANES, db_comment="the lane of the tasks: 0 or 1")),
                (
                    "handler",
                    Reference(db_column="handler_ref", db_comment="the handler of the tasks", to="tasks_app.handler"),
                ),
                ("tier", SmallIntegerField(db_comment="the tier of the tasks")),
                ("share", BigIntegerField(db_comment="slots held relative to the key's weight; the lowest goes first")),
                ("turn", BigIntegerField(db_comment="position in the queue's round robin; breaks ties of share")),
                ("turn_at", InstantField(db_comment="when the key got this turn; breaks ties of turn")),
                (
                    "opens_at",
                    InstantField(
                        db_comment="0: a task may start; otherwise when the key's limits allow the next start"
                    ),
                ),
            ],
            options={
                "db_table": "orbit_key_backlog",
                "default_permissions": (),
                "constraints": [
                    UniqueConstraint(
                        fields=("queue", "fairness_key", "lane", "handler", "tier"), name="key_backlog_unique"
                    ),
                    in_range("key_backlog_lane_is_claimable", "lane", 0, 1),
                ],
            },
        ),
        migrations.AddIndex(
            "keybacklog",
            Index(
                fields=["queue", "opens_at", "lane", "handler", "tier", "share", "turn", "turn_at"],
                name="key_backlog_in_order",
            ),
        ),
        migrations.AddField(
            "queue",
            "key_max_running",
            BigIntegerField(db_comment="max_running of each fairness key; NULL: no limit", null=True),
        ),
        migrations.AddField(
            "queue",
            "key_start_rate_starts",
            BigIntegerField(db_comment="start rate of each fairness key: starts", null=True),
        ),
        migrations.AddField(
            "queue",
            "key_start_rate_per_ms",
            BigIntegerField(db_comment="start rate of each fairness key: period", null=True),
        ),
        migrations.AddField(
            "queue",
            "has_fairness_keys",
            BooleanField(db_comment="whether an unfinished task may have a key", db_default=False),
        ),
        migrations.AddField(
            "queue",
            "has_restricted_keys",
            BooleanField(db_comment="whether a fairness key is paused or has its own limit", db_default=False),
        ),
        migrations.AddField(
            "queue",
            "key_clock",
            BigIntegerField(db_comment="the latest turn that a fairness key has taken", db_default=0),
        ),
        migrations.AddField(
            "queue",
            "keyless_turn",
            BigIntegerField(db_comment="the next turn of the tasks without a fairness key", db_default=0),
        ),
        migrations.AddConstraint(
            "queue", at_least("queue_key_max_running_not_negative", "key_max_running", 0, null=True)
        ),
        migrations.AddConstraint("queue", bucket_is_whole("queue_key_start_rate_is_whole", "key_")),
        migrations.AddField(
            "task",
            "fairness_key",
            ExactTextField(db_comment="tasks with one key share a part of the slots", max_length=128, null=True),
        ),
        migrations.AddField(
            "task",
            "superseded_by",
            IdField(db_comment="the later task of a debounced burst that replaced this one", null=True),
        ),
        migrations.AddIndex(
            "task",
            Index(fields=["queue", "state", "fairness_key", "lane", "handler", *IN_ORDER], name="task_of_fairness_key"),
        ),
    ]
