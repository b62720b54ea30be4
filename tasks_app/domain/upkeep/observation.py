"""Periodically measures the state of the whole system on one node, and stores it for every node's `/metrics`.

Only the busiest queues and applications are *named*: they get metric series of their own. The rest are summed under
`OTHER`. A *backlog* is a queue's waiting tasks of one priority, and is *starving* if the oldest has waited too long.

An observation takes no locks and has a bounded cost: it reads stored counters, counts at most `ROWS_MAX` index entries,
and then pauses for at least `PAUSE_RATIO` times its duration.
"""

import json
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any, Final

from django.db.models import QuerySet, Window
from django.db.models.functions import RowNumber

from tasks_app import models
from tasks_app.databases.bookmarks import bookmarks
from tasks_app.databases.row_leases import RowLease
from tasks_app.databases.transactions import Tx, database_now_us, reading
from tasks_app.domain.reports import attention, halts, statistics
from tasks_app.domain.reports.attention import AttentionSummary, PriorityBacklog, QueueLoad
from tasks_app.domain.upkeep import checks
from tasks_app.instants import US_PER_SECOND, from_datetime, to_datetime
from tasks_app.models import Application, Queue
from tasks_app.observability import telemetry

INTERVAL_SECONDS: Final = 15
PAUSE_RATIO: Final = 20
LEASE_SECONDS: Final = 120  # after that, another node may take over an observation that was begun
QUEUES_MAX: Final = 1000  # how many queues an observation inspects
QUEUES_NAMED: Final = 100
APPLICATIONS_NAMED: Final = 100
ROWS_MAX: Final = 2_000_000
STARVING_LOGGED: Final = 20  # how many backlogs are logged when they begin or cease to starve
NAMES_KEPT: Final = 5  # how many names a `StoredSummary` has
DRIFT_QUEUES: Final = 20  # how many queues each observation checks for a drift
DRIFT_ROWS: Final = 10_000  # longer queues are compared by `orbit_check` alone
OTHER: Final = "other"
_ROW: Final = 1  # the primary key of the table's only row

LATE: Final = "late_applications"  # the applications whose time-based changes are overdue
ATTENTION_KINDS: dict[str, Callable[[], AttentionSummary]] = {
    "unknown_tasks": attention.unknown_tasks,
    "dead_letters": attention.dead_letters,
    "stopped_workflows": attention.stopped_workflows,
    "halted_sequences": halts.halted_sequences,
    "halted_sequence_tasks": halts.waiting_tasks,
    "full_queues": attention.full_queues,
    "paused_queues": attention.paused_queues,
    "silent_nodes": attention.silent_nodes,
    "failing_webhooks": attention.failing_webhooks,
    "old_snapshots": attention.old_snapshots,
    LATE: attention.late,
}


def register_attention_kind(kind: str, find: Callable[[], AttentionSummary]) -> None:
    ATTENTION_KINDS[kind] = find


@dataclass(frozen=True, slots=True)
class ApplicationLoad:
    name: str
    unfinished: int
    running: int


@dataclass(frozen=True, slots=True)
class Drift:
    """How far a queue's counters are from its tasks, or an application's from the sum of its queues' counters."""

    queue_id: str  # In `Observation.application_drifts`, this is an application's ID.
    unfinished: int
    running: int


@dataclass(frozen=True, slots=True)
class StoredSummary:
    kind: str
    count: int
    oldest_seconds: float
    names: Sequence[str] = ()


@dataclass(frozen=True, slots=True)
class Observation:
    """Other releases read it as JSON, so do not rename its fields, including nested ones."""

    taken_at: int
    seconds: float  # how long the observation took
    queues: tuple[QueueLoad, ...]
    # The backlogs of the named queues and of `OTHER`; unrelated to the column `tier`.
    tiers: tuple[PriorityBacklog, ...]
    starving: tuple[PriorityBacklog, ...]
    applications: tuple[ApplicationLoad, ...]
    needs: tuple[StoredSummary, ...]  # for each of `ATTENTION_KINDS`, what needs an operator's attention
    drifts: tuple[Drift, ...]
    drift_after: str  # the last queue that was compared
    left_out: int  # queues with unfinished tasks that were not inspected, because of `QUEUES_MAX`
    cut: int  # waiting tasks that were not counted, because of `ROWS_MAX`
    check_at: int | None  # the last full run of `orbit_check`
    check_faults: int | None  # the faults that this run left unrepaired
    application_drifts: tuple[Drift, ...] = ()


_PARTS: Final[dict[str, Any]] = {
    "queues": QueueLoad,
    "tiers": PriorityBacklog,
    "starving": PriorityBacklog,
    "applications": ApplicationLoad,
    "needs": StoredSummary,
    "drifts": Drift,
    "application_drifts": Drift,
}
_EMPTY: Final = Observation(0, 0.0, (), (), (), (), (), (), "", 0, 0, None, None)


def latest() -> Observation | None:
    text = models.Observation.objects.filter(pk=_ROW).values_list("data", flat=True).first()
    return None if text is None else _parsed(text)


def _parsed(text: str) -> Observation:
    members = json.loads(text)
    parts = {
        name: tuple(part_class(**fields) for fields in members.get(name, ())) for name, part_class in _PARTS.items()
    }
    return Observation(**(members | parts))


def observe_if_due() -> bool:
    lease = RowLease(models.Observation(pk=_ROW, due_at=to_datetime(0)), "due_at")
    if lease.ends_at > database_now_us() or not lease.hold(LEASE_SECONDS):
        return False
    before = _EMPTY if lease.row.data is None else _parsed(lease.row.data)
    observation = _observe(before)
    pause = max(INTERVAL_SECONDS, PAUSE_RATIO * observation.seconds)
    data = json.dumps(asdict(observation), separators=(",", ":"))
    # One write stores the result and extends the lease, which keeps every node from observing during the pause.
    if not lease.hold(pause, data=data):
        return False
    _log_starvation(_not_among(observation.starving, before.starving), began=True)
    _log_starvation(_not_among(before.starving, observation.starving), began=False)
    _log_lateness(before, observation)
    _log_new_drifts(before, observation)
    return True


def _log_new_drifts(before: Observation, now: Observation) -> None:
    known = {drift.queue_id for drift in (*before.drifts, *before.application_drifts)}
    for drift in (*now.drifts, *now.application_drifts):
        if drift.queue_id not in known:
            telemetry.counters_drifted(drift.queue_id, unfinished=drift.unfinished, running=drift.running)


def _not_among(backlogs: Iterable[PriorityBacklog], others: Iterable[PriorityBacklog]) -> list[PriorityBacklog]:
    known = {(backlog.queue_id, backlog.priority) for backlog in others}
    return [backlog for backlog in backlogs if (backlog.queue_id, backlog.priority) not in known]


def _log_starvation(backlogs: Sequence[PriorityBacklog], *, began: bool) -> None:
    for backlog in backlogs[:STARVING_LOGGED]:
        seconds = round(backlog.oldest_seconds, 1)
        telemetry.starvation(
            began=began,
            queue_id=backlog.queue_id,
            queue=backlog.name,
            priority=backlog.priority,
            oldest_seconds=seconds,
        )
    if len(backlogs) > STARVING_LOGGED:
        telemetry.starvation_log_truncated(began=began, count=len(backlogs) - STARVING_LOGGED)


def _lateness_in(observation: Observation) -> StoredSummary | None:
    return next((summary for summary in observation.needs if summary.kind == LATE and summary.count), None)


def _log_lateness(before: Observation, now: Observation) -> None:
    late_before, late_now = _lateness_in(before), _lateness_in(now)
    if late_now is not None and late_before is None:
        telemetry.lateness_began(late_now.names, late_now.count, round(late_now.oldest_seconds, 1))
    if late_now is None and late_before is not None:
        telemetry.lateness_ended()


def _observe(before: Observation) -> Observation:
    started = time.monotonic()
    with reading() as tx:
        now_us = tx.now_us
        inspected, named_ids = _chosen_queues()
        backlogs, uncounted = _backlogs(tx, inspected)
        queues = _with_others_summed(_with_scheduled(tx, inspected), named_ids)
        drifts, drift_after = _drifts(tx, before)
    # A starving backlog may be missing only because its queue was not counted to the end. It stays in the list.
    unreached = [backlog for backlog in _not_among(before.starving, backlogs) if backlog.queue_id in uncounted]
    check = checks.last_run()
    return Observation(
        taken_at=now_us,
        queues=tuple(queues),
        tiers=_named_backlogs(backlogs, {queue.queue_id for queue in queues}),
        starving=(*(backlog for backlog in backlogs if backlog.is_starving), *unreached),
        applications=_applications(),
        needs=tuple(_stored_summary(kind, find(), now_us) for kind, find in ATTENTION_KINDS.items()),
        drifts=drifts,
        drift_after=drift_after,
        application_drifts=_application_drifts(),
        left_out=_count_left_out(inspected),
        cut=sum(uncounted.values()),
        check_at=from_datetime(check["at"]) if check else None,
        check_faults=check.get("faults"),
        seconds=time.monotonic() - started,
    )


def _chosen_queues() -> tuple[list[QueueLoad], set[str]]:
    """Returns the queues to inspect, longest first, and the IDs of those that are named."""
    existing = Queue.objects.filter(deleted_at=None)
    named = attention.loads_of(_round_robin(existing)[: min(QUEUES_NAMED, QUEUES_MAX)])
    named_ids = {load.queue_id for load in named}
    others = existing.exclude(queue_id__in=named_ids)
    chosen = {load.queue_id: load for load in named}
    for queues in (others.filter(unfinished__gt=0), others.filter(unfinished=0)):
        room = QUEUES_MAX - len(chosen)
        for load in attention.loads_of(_round_robin(queues)[:room]):
            chosen[load.queue_id] = load
    return sorted(chosen.values(), key=lambda load: (-load.unfinished, load.queue_id)), named_ids


def _round_robin(queues: QuerySet[Queue]) -> QuerySet[Queue]:
    """Orders the queues by their rank in length within their application, so that no tenant displaces another."""
    longest_first = ("-unfinished", "queue_id")
    rank = Window(RowNumber(), partition_by="application_id", order_by=longest_first)
    return queues.order_by(rank, *longest_first)


def _count_left_out(inspected: Sequence[QueueLoad]) -> int:
    if len(inspected) < QUEUES_MAX:
        return 0
    return max(0, Queue.objects.filter(unfinished__gt=0).count() - sum(1 for queue in inspected if queue.unfinished))


def _backlogs(tx: Tx, queues: Sequence[QueueLoad]) -> tuple[list[PriorityBacklog], dict[str, int]]:
    """Returns the backlogs, and by queue ID how many tasks `ROWS_MAX` has left uncounted."""
    rows_left = ROWS_MAX
    all_backlogs: list[PriorityBacklog] = []
    uncounted: dict[str, int] = {}
    # `queues` is sorted longest first. The short ones are counted first, so that a long one cannot use up `ROWS_MAX`.
    for queue in reversed(queues):
        if not queue.unfinished:
            continue
        is_too_long = queue.unfinished > rows_left
        backlogs = attention.backlogs_of(tx, queue, rows_max=rows_left if is_too_long else None)
        if is_too_long:
            counted = queue.running + sum(backlog.waiting for backlog in backlogs)
            uncounted[queue.queue_id] = max(0, queue.unfinished - counted)
        rows_left = max(1, rows_left - queue.unfinished)
        all_backlogs += backlogs
    return all_backlogs, uncounted


def _with_scheduled(tx: Tx, queues: Sequence[QueueLoad]) -> list[QueueLoad]:
    rows_left = ROWS_MAX
    shortest_first = []
    for queue in reversed(queues):
        delayed = backing_off = 0
        if queue.unfinished:
            delayed, backing_off = statistics.scheduled(tx, queue.queue_id, rows_max=rows_left)
        rows_left = max(1, rows_left - delayed - backing_off)
        shortest_first.append(replace(queue, delayed=delayed, backing_off=backing_off))
    return shortest_first[::-1]


def _with_others_summed(queues: Sequence[QueueLoad], named_ids: set[str]) -> list[QueueLoad]:
    """Sums the unnamed queues. One that is really called `OTHER` is included, because series must be unique."""
    named, rest = [], []
    for queue in queues:
        is_called_other = queue.application == queue.namespace == queue.queue == OTHER
        if queue.queue_id in named_ids and not is_called_other:
            named.append(queue)
        else:
            rest.append(queue)
    if rest:
        unfinished = sum(queue.unfinished for queue in rest)
        running = sum(queue.running for queue in rest)
        paused = any(queue.paused for queue in rest)
        delayed = sum(queue.delayed for queue in rest)
        backing_off = sum(queue.backing_off for queue in rest)
        named.append(QueueLoad("", OTHER, OTHER, OTHER, unfinished, running, paused, delayed, backing_off))
    return named


def _named_backlogs(backlogs: Sequence[PriorityBacklog], named: set[str]) -> tuple[PriorityBacklog, ...]:
    reported = [backlog for backlog in backlogs if backlog.queue_id in named]
    rest = [backlog for backlog in backlogs if backlog.queue_id not in named]
    for priority in sorted({backlog.priority for backlog in rest}, reverse=True):
        same = [backlog for backlog in rest if backlog.priority == priority]
        oldest = max(same, key=lambda backlog: backlog.oldest_seconds)
        waiting = sum(backlog.waiting for backlog in same)
        is_starving = any(backlog.is_starving for backlog in same)
        reported.append(PriorityBacklog("", OTHER, OTHER, OTHER, priority, waiting, oldest.oldest_seconds, is_starving))
    return tuple(reported)


def _applications() -> tuple[ApplicationLoad, ...]:
    busiest = Application.objects.order_by("-running", "-unfinished", "application_id")
    loads = [ApplicationLoad(*row) for row in busiest.values_list("name", "unfinished", "running")]
    named = {load.name: load for load in loads[:APPLICATIONS_NAMED] if load.name != OTHER}
    if rest := [load for load in loads if load.name not in named]:
        named[OTHER] = ApplicationLoad(OTHER, sum(load.unfinished for load in rest), sum(load.running for load in rest))
    return tuple(named.values())


def _drifts(tx: Tx, before: Observation) -> tuple[tuple[Drift, ...], str]:
    """Compares the next few queues. The drifts of others stay in the result until they are compared again."""
    # While an old snapshot is open, PostgreSQL keeps the dead rows of ended tasks, and a count would read them all.
    if bookmarks.has_old_snapshot:
        return before.drifts, before.drift_after
    queues = Queue.objects.filter(queue_id__gt=before.drift_after, unfinished__lte=DRIFT_ROWS).order_by("queue_id")
    queue_ids = list(queues.values_list("queue_id", flat=True)[:DRIFT_QUEUES])
    drifts = [drift for drift in before.drifts if drift.queue_id not in queue_ids]
    for queue_id in queue_ids:
        if counters := checks.drift_of(tx, "queue", queue_id):
            differences = {column: abs(stored - counters.counted[column]) for column, stored in counters.stored.items()}
            drifts.append(Drift(queue_id, **differences))
    drift_after = queue_ids[-1] if len(queue_ids) == DRIFT_QUEUES else ""
    return tuple(drifts), drift_after


def _application_drifts() -> tuple[Drift, ...]:
    of_queues = "SELECT COALESCE(SUM(q.{0}), 0) FROM orbit_queue q WHERE q.application_id = a.application_id"
    differences = ", ".join(f"a.{name} - ({of_queues.format(name)})" for name in ("unfinished", "running"))
    with reading() as tx:  # A count part adds the same to its queue and its application, so parts are left out.
        rows = tx.rows(f"SELECT a.application_id, {differences} FROM orbit_application a")
    drifts = []
    for application_id, unfinished, running in rows:
        if unfinished or running:
            drifts.append(Drift(application_id, abs(int(unfinished)), abs(int(running))))
    return tuple(drifts)


def _stored_summary(kind: str, summary: AttentionSummary, now_us: int) -> StoredSummary:
    oldest = 0.0 if summary.oldest_at is None else max(0, now_us - summary.oldest_at) / US_PER_SECOND
    return StoredSummary(kind, summary.count, oldest, summary.names[:NAMES_KEPT])
