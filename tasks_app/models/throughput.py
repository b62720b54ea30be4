"""Models of throughput: how many tasks of a queue and handler were accepted, started and ended in a span of time."""

from typing import Final

from django.db import models

from tasks_app.fields import IdField, InstantField
from tasks_app.observability.tallies import COUNTED, RUN_BUCKETS_MS, WAIT_BUCKETS_MS

COUNTER_COLUMNS: Final = (
    *(event.value.lower() for event in COUNTED),
    *(f"waited_{limit}_ms" for limit in WAIT_BUCKETS_MS),
    "waited_longer",
)
RUN_COLUMNS: Final = ("became_unknown", *(f"ran_{limit}_ms" for limit in RUN_BUCKETS_MS), "ran_longer")


def _counter_field(comment: str) -> models.IntegerField:
    return models.IntegerField(default=0, db_comment=comment)


class Throughput(models.Model):
    """One row per span, queue and handler; all nodes add to it. The counters are ordered as in `tallies.Tallies`."""

    pk = models.CompositePrimaryKey("span_seconds", "began_at", "queue_id", "handler_ref")
    span_seconds = models.IntegerField(db_comment="how long the span is; short ones are not kept for long")
    began_at = InstantField(db_comment="the beginning of the span, by the clocks of the nodes")
    queue_id = IdField(db_comment="of which queue")
    handler_ref = models.BigIntegerField(db_comment="of which handler")
    accepted = _counter_field("tasks accepted")
    started = _counter_field("attempts started")
    succeeded = _counter_field("tasks that succeeded")
    failed = _counter_field("tasks that failed for good")
    retry_scheduled = _counter_field("attempts that are followed by another one")
    waited_30_ms = _counter_field("starts after at most that long a wait")
    waited_100_ms = _counter_field("starts after at most that long a wait, and longer than the one before")
    waited_300_ms = _counter_field("the same")
    waited_1000_ms = _counter_field("the same")
    waited_3000_ms = _counter_field("the same")
    waited_10000_ms = _counter_field("the same")
    waited_30000_ms = _counter_field("the same")
    waited_100000_ms = _counter_field("the same")
    waited_300000_ms = _counter_field("the same")
    waited_1000000_ms = _counter_field("the same")
    waited_10000000_ms = _counter_field("the same")
    waited_longer = _counter_field("starts after a longer wait")

    class Meta:
        db_table = "orbit_throughput"
        default_permissions = ()


class RunTally(models.Model):
    """The counters of a `Throughput` row that the dashboard does not read: unknown outcomes and run times."""

    pk = models.CompositePrimaryKey("span_seconds", "began_at", "queue_id", "handler_ref")
    span_seconds = models.IntegerField(db_comment="as in orbit_throughput")
    began_at = InstantField(db_comment="as in orbit_throughput")
    queue_id = IdField(db_comment="of which queue")
    handler_ref = models.BigIntegerField(db_comment="of which handler")
    became_unknown = _counter_field("tasks whose outcome became unknown")
    ran_5_ms = _counter_field("attempts in this bucket")
    ran_10_ms = _counter_field("attempts in this bucket")
    ran_25_ms = _counter_field("attempts in this bucket")
    ran_50_ms = _counter_field("attempts in this bucket")
    ran_100_ms = _counter_field("attempts in this bucket")
    ran_250_ms = _counter_field("attempts in this bucket")
    ran_500_ms = _counter_field("attempts in this bucket")
    ran_1000_ms = _counter_field("attempts in this bucket")
    ran_2500_ms = _counter_field("attempts in this bucket")
    ran_5000_ms = _counter_field("attempts in this bucket")
    ran_10000_ms = _counter_field("attempts in this bucket")
    ran_25000_ms = _counter_field("attempts in this bucket")
    ran_60000_ms = _counter_field("attempts in this bucket")
    ran_150000_ms = _counter_field("attempts in this bucket")
    ran_300000_ms = _counter_field("attempts in this bucket")
    ran_600000_ms = _counter_field("attempts in this bucket")
    ran_1500000_ms = _counter_field("attempts in this bucket")
    ran_3600000_ms = _counter_field("attempts in this bucket")
    ran_10800000_ms = _counter_field("attempts in this bucket")
    ran_longer = _counter_field("attempts that ran longer")

    class Meta:
        db_table = "orbit_run_tally"
        default_permissions = ()
