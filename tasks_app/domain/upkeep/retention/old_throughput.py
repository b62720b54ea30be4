"""Prunes the stored throughput figures. `retention.py` calls these functions for its kind "throughput".

A span is the stretch of time that one row sums up. It is identified by its length and its beginning.
"""

from collections.abc import Sequence
from typing import Any

from tasks_app.databases.transactions import Tx
from tasks_app.domain.reports import throughput
from tasks_app.domain.upkeep.checks import Row
from tasks_app.instants import US_PER_MS, US_PER_SECOND
from tasks_app.limits import MS_PER_DAY
from tasks_app.models import RunTally, Throughput


def find(tx: Tx, after: Any, cutoff: int, size: int) -> tuple[list[Row], None]:
    """Returns up to `size` expired spans, and no key to continue after. Longer spans are kept longer."""
    # `cutoff` allows for one period only, `KEPT_DAYS`. Adding that period gives the time from which to count each
    # length's own period: the present, or a day ago if `retention.is_behind` is the caller.
    as_of = cutoff + throughput.KEPT_DAYS * MS_PER_DAY * US_PER_MS
    found: list[Row] = []
    for span, kept in throughput.KEPT_SECONDS.items():
        old = Throughput.objects.filter(span_seconds=span, began_at__lt=as_of - kept * US_PER_SECOND)
        found += [(span, at) for at in old.order_by("began_at").values_list("began_at", flat=True).distinct()[:size]]
    return found[:size], None


def delete(tx: Tx, spans: Sequence[Row], cutoff: int) -> int:
    """Deletes the spans, given as (length, beginning), from both tables. Returns the number of `Throughput` rows."""
    for span, at in spans:
        # A server of an older release prunes only `Throughput`, so earlier spans may be left in `RunTally`.
        RunTally.objects.filter(span_seconds=span, began_at__lte=at).delete()
    return sum(Throughput.objects.filter(span_seconds=span, began_at=at).delete()[0] for span, at in spans)
