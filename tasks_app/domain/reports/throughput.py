"""Stores and reads how many tasks were accepted, started and ended, and how long they waited, over time.

Every process counts in memory, and regularly adds its counts to the rows for the current minute, ten minutes and hour.
Hourly rows are kept for two weeks, so that a week can be compared with the previous one.

Reports sum these rows and read no task, so their cost does not depend on the number of tasks. A *function* is all
versions of a handler.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import batched, islice
from typing import Final

from tasks_app.databases import dialect
from tasks_app.databases.transactions import CommitOutcomeUnknown, Tx, reading, run_transaction
from tasks_app.domain.reports.attention import Tenants, filter_by_tenants
from tasks_app.instants import US_PER_SECOND
from tasks_app.models import Application, Handler, HandlerPause, Namespace
from tasks_app.models.throughput import COUNTER_COLUMNS, RUN_COLUMNS
from tasks_app.observability import tallies
from tasks_app.observability.tallies import COUNTED, RUN_BUCKETS_MS, THROUGHPUT_COUNTERS, WAIT_BUCKETS_MS, Tallies
from tasks_app.states import EventType

STORE_SECONDS: Final = 20.0
BATCH_ROWS: Final = 300
WEEK_SECONDS: Final = 7 * 24 * 3600
KEPT_DAYS: Final = 14
_KEY: Final = ("span_seconds", "began_at", "queue_id", "handler_ref")


@dataclass(frozen=True, slots=True)
class Period:
    name: str
    seconds: int
    span_seconds: int


PERIODS: Final = (Period("hour", 3600, 60), Period("day", 24 * 3600, 600), Period("week", WEEK_SECONDS, 3600))
# How long rows are kept, by the length of their span in seconds.
KEPT_SECONDS: Final = {60: 2 * 3600, 600: 26 * 3600, 3600: (KEPT_DAYS * 24 + 2) * 3600}
# For each way to group a report: the SQL for a group's ID, for its name, and for the join that these need.
_GROUPS: Final = {
    "application": ("q.application_id", "a.name", "JOIN orbit_application a ON a.application_id = q.application_id"),
    "queue": ("t.queue_id", "q.name", ""),
    "handler": ("h.handler", "h.handler", "JOIN orbit_handler h ON h.handler_ref = t.handler_ref"),
}


def store() -> None:
    """Moves this process's counts from memory to the database. After an error, the rest stay in memory."""
    counted = iter(tallies.drain().items())
    while batch := dict(islice(counted, BATCH_ROWS)):
        try:
            run_transaction(partial(add, counted=batch))
        except CommitOutcomeUnknown:
            continue  # better to lose these counts than to add them twice
        except BaseException:
            tallies.restore(batch | dict(counted))
            raise


def add(tx: Tx, counted: Tallies, *, now_us: int | None = None) -> None:
    now = tx.now_us if now_us is None else now_us
    rows: dict[tuple[int, int, str, int], list[int]] = {}
    for (minute, queue_id, handler_ref), numbers in counted.items():
        for span, kept_seconds in KEPT_SECONDS.items():
            began_at = minute - minute % (span * US_PER_SECOND)
            if began_at < now - kept_seconds * US_PER_SECOND:
                continue
            sums = rows.setdefault((span, began_at, queue_id, handler_ref), [0] * len(numbers))
            for index, number in enumerate(numbers):
                sums[index] += number
    # Rows are written in key order, so that nodes that update the same rows cannot deadlock.
    keys = sorted(rows)
    # The first `THROUGHPUT_COUNTERS` numbers of a row go to this table, and the rest to `orbit_run_tally`.
    _add_rows(tx, "orbit_throughput", COUNTER_COLUMNS, [(*key, *rows[key][:THROUGHPUT_COUNTERS]) for key in keys])
    runs = []
    for key in keys:
        run_counts = rows[key][THROUGHPUT_COUNTERS:]
        if any(run_counts):
            runs.append((*key, *run_counts))
    _add_rows(tx, "orbit_run_tally", RUN_COLUMNS, runs)


def _add_rows(tx: Tx, table: str, columns: Sequence[str], values: Sequence[Sequence[object]]) -> None:
    for batch in batched(values, BATCH_ROWS, strict=False):
        tx.execute(*tx.dialect.insert_or_add(table, _KEY, columns, batch))


@dataclass(frozen=True, slots=True)
class Figures:
    """What happened in `minutes`: a number for each of `COUNTER_COLUMNS`.

    The numbers begin with one count for each event in `COUNTED`. The histogram of waiting times follows.
    """

    minutes: float
    numbers: tuple[int, ...] = (0,) * len(COUNTER_COLUMNS)

    def plus(self, *rows: Iterable[int]) -> Figures:
        return Figures(self.minutes, tuple(int(sum(column)) for column in zip(self.numbers, *rows, strict=True)))

    def count_of(self, event: EventType) -> int:
        return self.numbers[COUNTED.index(event)]

    @property
    def per_minute(self) -> dict[str, float]:
        return {event.lower(): self.count_of(event) / self.minutes for event in COUNTED}

    def waited_ms(self, percent: int) -> int | None:
        return percentile(WAIT_BUCKETS_MS, self.numbers[len(COUNTED) :], percent)


def percentile(limits: Sequence[int], buckets: Sequence[int], percent: int) -> int | None:
    """Interpolates in a histogram whose `buckets` have the upper bounds `limits`. Returns None if it is empty.

    One more bucket counts the values above the last limit, and is reported as that limit.
    """
    rank = sum(buckets) * percent / 100
    if not rank:
        return None
    lower = 0
    for upper, count in zip(limits, buckets, strict=False):
        if count and rank <= count:
            return round(lower + (upper - lower) * rank / count)
        rank -= count
        lower = upper
    return lower


@dataclass(frozen=True, slots=True)
class ReportLine:
    identity: str
    name: str
    now: Figures
    before: Figures | None  # the same period a week earlier; None if nothing is recorded for it


@dataclass(frozen=True, slots=True)
class Overview:
    """`points` has each span's start time and figures, oldest first.

    `lines` has one line for each application, queue or handler, with its figures now and a week before.
    """

    period: Period
    points: list[tuple[int, Figures]]
    total: ReportLine
    lines: list[ReportLine]

    @property
    def latest(self) -> tuple[Figures, Figures]:
        """The last hour and the one before it, or the halves of a one-hour period."""
        spans = min(len(self.points) // 2, 3600 // self.period.span_seconds)
        zeros = Figures(spans * self.period.span_seconds / 60)
        rows = [figures.numbers for _at, figures in self.points[-2 * spans :]]
        return zeros.plus(*rows[spans:]), zeros.plus(*rows[:spans])


def overview(
    period: Period, *, by: str, tenants: Tenants = None, application_id: str | None = None, queue_id: str | None = None
) -> Overview:
    queue_conditions, params = _queue_conditions(tenants, application_id, queue_id)
    identity, name, join = _GROUPS[by]
    sums = ", ".join(f"SUM(t.{column})" for column in COUNTER_COLUMNS)
    source = "FROM orbit_throughput t JOIN orbit_queue q ON q.queue_id = t.queue_id"
    where = f"WHERE t.span_seconds = %s AND t.began_at >= %s AND t.began_at < %s{queue_conditions}"
    span_us, hour_us = period.span_seconds * US_PER_SECOND, 3600 * US_PER_SECOND
    with reading() as tx:
        end = tx.now_us - tx.now_us % span_us
        begin = end - period.seconds * US_PER_SECOND
        old_begin, old_end = _full_hours_a_week_before(begin, end)
        period_params = [period.span_seconds, begin, end, *params]
        points = tx.rows(f"SELECT t.began_at, {sums} {source} {where} GROUP BY t.began_at", period_params)
        grouped = f"SELECT {identity}, {name}, {sums} {source} {join} {where} GROUP BY {identity}, {name}"
        groups = tx.rows(grouped, period_params)
        old_groups = tx.rows(grouped, [3600, old_begin, old_end, *params])
    zeros_now = Figures(minutes=period.seconds / 60)
    zeros_before = Figures(minutes=(old_end - old_begin) / hour_us * 60)
    names = {str(group_id): name for group_id, name, *_ in (*old_groups, *groups)}
    now = {str(group_id): numbers for group_id, _, *numbers in groups}
    before = {str(group_id): numbers for group_id, _, *numbers in old_groups}

    def line(identity: str, name: str, members: Collection[str]) -> ReportLine:
        earlier = zeros_before.plus(*(before[member] for member in members if member in before)) if before else None
        current = zeros_now.plus(*(now[member] for member in members if member in now))
        return ReportLine(identity, name, current, earlier)

    def busiest_first(report_line: ReportLine) -> tuple[int, str]:
        events = report_line.now.count_of(EventType.ACCEPTED) + report_line.now.count_of(EventType.STARTED)
        return -events, report_line.name

    lines = [line(group_id, name, [group_id]) for group_id, name in names.items()]
    lines.sort(key=busiest_first)
    idle = Figures(period.span_seconds / 60)
    by_time = {int(at): idle.plus(numbers) for at, *numbers in points}
    every_span = [(at, by_time.get(at, idle)) for at in range(begin, end, span_us)]
    total = line(identity="", name="", members=names)
    return Overview(period, every_span, total, lines)


def _queue_conditions(tenants: Tenants, application_id: str | None, queue_id: str | None) -> tuple[str, list[str]]:
    conditions = "" if tenants is None else f" AND q.application_id IN ({dialect.placeholders(tenants)})"
    params = sorted(tenants or ())
    for column, value in (("q.application_id", application_id), ("q.queue_id", queue_id)):
        if value is not None:
            conditions += f" AND {column} = %s"
            params.append(value)
    return conditions, params


def _full_hours_a_week_before(begin: int, end: int) -> tuple[int, int]:
    """Moves a period back by a week, and widens it to full hours, because only hourly rows are kept for that long."""
    hour_us = 3600 * US_PER_SECOND
    old_begin, old_end = (at - WEEK_SECONDS * US_PER_SECOND for at in (begin, end))
    old_begin -= old_begin % hour_us
    old_end += -old_end % hour_us
    return old_begin, old_end


@dataclass(frozen=True, slots=True)
class Function:
    """The percentiles are of run times, and are None if no attempt ended in the period."""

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


def function_report(period: Period, tenants: Tenants = None) -> FunctionReport:
    """Returns the figures of every function, including idle ones. Unlike `overview`, it includes the current span."""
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


@dataclass(frozen=True, slots=True)
class Share:
    """Shares are percentages of the total of all applications."""

    application: Application
    running_share: int
    starts: int
    start_share: int
    hour: Figures


def application_shares(tenants: Tenants = None) -> list[Share]:
    applications = list(Application.objects.all())
    hour = overview(PERIODS[0], by="application")
    figures = {line.identity: line.now for line in hour.lines}
    all_starts = hour.total.now.count_of(EventType.STARTED)
    all_running = sum(application.running for application in applications)

    found = []
    for application in applications:
        if tenants is not None and application.pk not in tenants:
            continue
        own = figures.get(application.pk, Figures(minutes=60))
        starts = own.count_of(EventType.STARTED)
        running_share = _percent(application.running, all_running)
        found.append(Share(application, running_share, starts, _percent(starts, all_starts), own))
    return sorted(found, key=lambda share: (-share.application.running, -share.starts, share.application.name))


def _percent(part: int, whole: int) -> int:
    return round(100 * part / whole) if whole else 0
