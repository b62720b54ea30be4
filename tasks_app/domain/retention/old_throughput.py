"""Finds and deletes old throughput figures. A span, the time that one row sums up, is its length and beginning."""

from collections.abc import Sequence
from typing import Any

from tasks_app.databases.transactions import Tx
from tasks_app.domain.reports import throughput
from tasks_app.domain.retention.kind import Found, assumed_now
from tasks_app.domain.upkeep.checks import Row
from tasks_app.instants import US_PER_SECOND
from tasks_app.models import RunTally, Throughput


def find(tx: Tx, after: Any, cutoff: int, size: int) -> Found:
    now_us = assumed_now(cutoff, throughput.KEPT_DAYS)
    expired: list[Row] = []
    for span_seconds, kept_seconds in throughput.KEPT_SECONDS.items():
        old = Throughput.objects.filter(span_seconds=span_seconds, began_at__lt=now_us - kept_seconds * US_PER_SECOND)
        beginnings = old.order_by("began_at").values_list("began_at", flat=True).distinct()[:size]
        expired += [(span_seconds, began_at) for began_at in beginnings]
    return Found(expired[:size], continue_after=None)


def delete(tx: Tx, spans: Sequence[Row], cutoff: int) -> int:
    for span, at in spans:
        # `RunTally` may have stored spans that are gone from `Throughput`.
        RunTally.objects.filter(span_seconds=span, began_at__lte=at).delete()
    return sum(Throughput.objects.filter(span_seconds=span, began_at=at).delete()[0] for span, at in spans)
