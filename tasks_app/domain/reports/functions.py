"""Sums the stored tallies for each task function: a handler of a namespace, with all its versions and queues.

No task row is read, so the cost depends on the number of functions and not on the number of tasks.
"""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass

from tasks_app.databases import dialect
from tasks_app.databases.transactions import Tx, reading
from tasks_app.domain.reports.attention import Tenants, filter_by_tenants
from tasks_app.domain.reports.throughput import Period, percentile
from tasks_app.instants import US_PER_SECOND
from tasks_app.models import Handler, HandlerPause, Namespace
from tasks_app.models.throughput import RUN_COLUMNS
from tasks_app.observability.tallies import RUN_BUCKETS_MS


@dataclass(frozen=True, slots=True)
class Function:
    """The figures of one period. The percentiles are None if no attempt ended in it."""

    name: str
    namespace: Namespace
    handler_ref: int
    is_paused: bool
    accepted: int
    failed: int
    unknown: int
    p50_ms: int | None
    p95_ms: int | None


@dataclass(frozen=True, slots=True)
class FunctionReport:
    since: int  # the start of the period, rounded down to a span
    functions: list[Function]


def report(period: Period, tenants: Tenants = None) -> FunctionReport:
    """Includes idle functions, and the current span."""
    versions: dict[tuple[str, str], list[int]] = defaultdict(list)
    handlers = filter_by_tenants(Handler.objects.all(), "namespace__application_id", tenants)
    for ref, namespace_id, name in handlers.values_list("pk", "namespace_id", "handler"):
        versions[namespace_id, name].append(ref)
    namespaces = filter_by_tenants(Namespace.objects.select_related("application"), "application_id", tenants).in_bulk()
    paused = set(HandlerPause.objects.values_list("namespace_id", "handler"))
    with reading() as tx:
        since = tx.now_us - period.seconds * US_PER_SECOND
        since -= since % (period.span_seconds * US_PER_SECOND)
        counts = _sums(tx, "orbit_throughput", ("accepted", "failed"), period, since, tenants)
        runs = _sums(tx, "orbit_run_tally", RUN_COLUMNS, period, since, tenants)
    functions = []
    for (namespace_id, name), refs in versions.items():
        accepted, failed = _total([counts[ref] for ref in refs])
        # `RUN_COLUMNS` are the number of UNKNOWN endings, followed by the histogram of run times.
        unknown, *buckets = _total([runs[ref] for ref in refs])
        p50, p95 = (percentile(RUN_BUCKETS_MS, buckets, percent) for percent in (50, 95))
        namespace, is_paused = namespaces[namespace_id], (namespace_id, name) in paused
        functions.append(Function(name, namespace, min(refs), is_paused, accepted, failed, unknown, p50, p95))
    return FunctionReport(since, functions)


def _sums(
    tx: Tx, table: str, columns: Sequence[str], period: Period, since: int, tenants: Tenants
) -> defaultdict[int, list[int]]:
    sums = ", ".join(f"SUM({column})" for column in columns)
    sql = f"SELECT handler_ref, {sums} FROM {table} WHERE span_seconds = %s AND began_at >= %s"
    if tenants is not None:
        own_queues = f"SELECT queue_id FROM orbit_queue WHERE application_id IN ({dialect.placeholders(tenants)})"
        sql += f" AND queue_id IN ({own_queues})"
    rows = tx.rows(f"{sql} GROUP BY handler_ref", [period.span_seconds, since, *sorted(tenants or ())])
    return defaultdict(lambda: [0] * len(columns), {ref: list(map(int, numbers)) for ref, *numbers in rows})


def _total(rows: Sequence[Sequence[int]]) -> list[int]:
    return [sum(column) for column in zip(*rows, strict=True)]
