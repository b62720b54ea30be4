"""Models of throughput: how many tasks of a queue and handler were accepted, started and ended in a span of time."""

from typing import Final

from django.db import models

from tasks_app.fields import IdField, InstantField
from tasks_app.observability.tallies import COUNTED, RUN_BUCKETS_MS, WAIT_BUCKETS_MS

# With the counters of `RunTally` below, these have the order of the lists in `tallies.Tallies`.
COUNTER_COLUMNS: Final = (
    *(event.value.lower() for event in COUNTED),
    *(f"waited_{limit}_ms" for limit in WAIT_BUCKETS_MS),
    "waited_longer",
)
RUN_COLUMNS: Final = ("became_unknown", *(f"ran_{limit}_ms" for limit in RUN_BUCKETS_MS), "ran_longer")


def _counter_field(comment: str) -> models.IntegerField:
    return models.IntegerField(default=0, db_comment=comment)


class Throughput(models.Model):
    """The counters of one time interval, queue and handler, in the order of `tallies.Tallies`. All nodes add to them.

    The `waited_*` columns are a histogram of queue waits. Each start is counted only in the first bucket that fits.
    """

    pk = models.CompositePrimaryKey("span_seconds", "began_at", "queue_id", "handler_ref")
    span_seconds = models.IntegerField(db_comment="length of the interval; short intervals are pruned sooner")
    began_at = InstantField(db_comment="start of the interval, by the nodes' clocks")
    queue_id = IdField(db_comment="the queue whose tasks are counted")
    handler_ref = models.BigIntegerField(db_comment="the handler whose tasks are counted")
    accepted = _counter_field("tasks accepted")
    started = _counter_field("attempts started")
    succeeded = _counter_field("tasks that succeeded")
    failed = _counter_field("tasks that failed with no retry to follow")
    retry_scheduled = _counter_field("retries scheduled")
    waited_30_ms = _counter_field("starts after a wait of up to 30 ms")
    waited_100_ms = _counter_field("starts after a wait of up to 100 ms")
    waited_300_ms = _counter_field("starts after a wait of up to 300 ms")
    waited_1000_ms = _counter_field("starts after a wait of up to 1 s")
    waited_3000_ms = _counter_field("starts after a wait of up to 3 s")
    waited_10000_ms = _counter_field("starts after a wait of up to 10 s")
    waited_30000_ms = _counter_field("starts after a wait of up to 30 s")
    waited_100000_ms = _counter_field("starts after a wait of up to 100 s")
    waited_300000_ms = _counter_field("starts after a wait of up to 300 s")
    waited_1000000_ms = _counter_field("starts after a wait of up to 1,000 s")
    waited_10000000_ms = _counter_field("starts after a wait of up to 10,000 s")
    waited_longer = _counter_field("starts after a longer wait")

    class Meta:
        db_table = "orbit_throughput"
        default_permissions = ()


class RunTally(models.Model):
    """The counters of a `Throughput` row that the dashboard does not read: unknown outcomes and run times.

    The `ran_*` columns are a histogram. Each attempt is counted only in the first bucket that fits.
    """

    pk = models.CompositePrimaryKey("span_seconds", "began_at", "queue_id", "handler_ref")
    span_seconds = models.IntegerField(db_comment="length of the interval, as in orbit_throughput")
    began_at = InstantField(db_comment="start of the interval, as in orbit_throughput")
    queue_id = IdField(db_comment="the queue whose tasks are counted")
    handler_ref = models.BigIntegerField(db_comment="the handler whose tasks are counted")
    became_unknown = _counter_field("tasks whose outcome became unknown")
    ran_5_ms = _counter_field("attempts that ran for up to 5 ms")
    ran_10_ms = _counter_field("attempts that ran for up to 10 ms")
    ran_25_ms = _counter_field("attempts that ran for up to 25 ms")
    ran_50_ms = _counter_field("attempts that ran for up to 50 ms")
    ran_100_ms = _counter_field("attempts that ran for up to 100 ms")
    ran_250_ms = _counter_field("attempts that ran for up to 250 ms")
    ran_500_ms = _counter_field("attempts that ran for up to 500 ms")
    ran_1000_ms = _counter_field("attempts that ran for up to 1 s")
    ran_2500_ms = _counter_field("attempts that ran for up to 2.5 s")
    ran_5000_ms = _counter_field("attempts that ran for up to 5 s")
    ran_10000_ms = _counter_field("attempts that ran for up to 10 s")
    ran_25000_ms = _counter_field("attempts that ran for up to 25 s")
    ran_60000_ms = _counter_field("attempts that ran for up to 60 s")
    ran_150000_ms = _counter_field("attempts that ran for up to 150 s")
    ran_300000_ms = _counter_field("attempts that ran for up to 300 s")
    ran_600000_ms = _counter_field("attempts that ran for up to 600 s")
    ran_1500000_ms = _counter_field("attempts that ran for up to 1,500 s")
    ran_3600000_ms = _counter_field("attempts that ran for up to 3,600 s")
    ran_10800000_ms = _counter_field("attempts that ran for up to 10,800 s")
    ran_longer = _counter_field("attempts that ran longer")

    class Meta:
        db_table = "orbit_run_tally"
        default_permissions = ()
