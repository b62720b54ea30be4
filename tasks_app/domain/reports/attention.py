"""Finds what needs an operator's attention, and which queues have a backlog.

Counts are capped at `COUNTED_MAX`, because a page must not count millions of rows.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final

from django.db import connections
from django.db.models import F, Min, Model, Q, QuerySet

from tasks_app.databases.backend import backend_of
from tasks_app.databases.index_hints import using_index
from tasks_app.databases.transactions import DATABASE, Tx, database_now_us, reading
from tasks_app.domain.core.records import stopped
from tasks_app.domain.core.records.wake_index import due_by_application
from tasks_app.domain.reports import statistics
from tasks_app.domain.reports.statistics import starving_priorities
from tasks_app.instants import US_PER_SECOND, from_datetime
from tasks_app.models import Application, FairnessKey, HandlerPause, Namespace, Node, Plan, Queue, Task, Webhook
from tasks_app.states import Policy

COUNTED_MAX: Final = 1000
# How many tasks are read at each end of a namespace's index, to find their ages. It is unrelated to the policy AGED.
AGED_MAX: Final = 100
GROUPED_MAX: Final = 5000  # the most dead letters of one namespace that `dead_groups` reads
SILENT_NODE_SECONDS: Final = 30
LATE_SECONDS: Final = 15  # Sweeps and schedules that have been due for this long are `late`.
FAILING_WEBHOOK_SECONDS: Final = 300  # a receiver that is only restarting needs no operator
FULL_NAME: Final = ("namespace__application__name", "namespace__name", "name")
QUEUE_IS_FULL: Final = Q(unfinished__gte=F("max_unfinished")) | Q(running__gte=F("max_running"))

Tenants = frozenset[str] | None  # application ids; None: all

OLD_SNAPSHOT_SECONDS: Final = 300


@dataclass(frozen=True, slots=True)
class AttentionSummary:
    """`count` is at most `COUNTED_MAX + 1`. `names` lists what is affected, worst first."""

    count: int
    oldest_at: int | None
    names: tuple[str, ...] = ()
    latest: Sequence[int] = ()  # times of the newest `AGED_MAX` items, in order; empty if unknown
    is_minimum: bool = False  # there may be more than `count`
    waiting: int | None = None  # tasks that these items keep from starting, capped like `count`
    ends_at: int | None = None  # when the last of these holds ends

    @property
    def count_text(self) -> str:
        if self.count > COUNTED_MAX:
            return f"{COUNTED_MAX}+"
        return f"{self.count}+" if self.is_minimum else str(self.count)


def filter_by_tenants[M: Model](rows: QuerySet[M], application: str, tenants: Tenants) -> QuerySet[M]:
    return rows if tenants is None else rows.filter(**{f"{application}__in": sorted(tenants)})


def seconds_ago(seconds: int) -> int:
    return database_now_us() - seconds * US_PER_SECOND


def tasks_needing_attention(kind: str, tenants: Tenants = None) -> AttentionSummary:
    """Counts the tasks of one `kind`, UNKNOWN or DEAD, from the index that has only those.

    The index is in the order of acceptance, not of the last change, so the times are approximate: they come from the
    first and the last `AGED_MAX` tasks of each namespace.
    """
    count_by_application: Counter[str] = Counter()
    oldest: list[int] = []
    latest: list[int] = []
    namespaces = filter_by_tenants(Namespace.objects.all(), "application_id", tenants)
    with reading() as tx:
        index = tx.dialect.force_index("task_needing_attention")
        needing = f"FROM orbit_task{index} WHERE namespace_id = %s AND attention = %s"
        for namespace_id, application in namespaces.values_list("namespace_id", "application__name"):
            params = [namespace_id, kind]
            first_rows = tx.rows(f"SELECT updated_at {needing} ORDER BY task_id LIMIT {AGED_MAX}", params)
            count, last_rows = len(first_rows), first_rows
            if count == AGED_MAX:
                [(count,)], last_rows = tx.queries(
                    (f"SELECT COUNT(*) FROM (SELECT 1 {needing} LIMIT {COUNTED_MAX + 1}) counted", params),
                    (f"SELECT updated_at {needing} ORDER BY task_id DESC LIMIT {AGED_MAX}", params),
                )
            if count:
                count_by_application[application] += count
            oldest += [at for (at,) in first_rows]
            latest += [at for (at,) in last_rows]
    names = tuple(name for name, _count in count_by_application.most_common())
    return AttentionSummary(
        min(count_by_application.total(), COUNTED_MAX + 1), min(oldest, default=None), names, sorted(latest)[-AGED_MAX:]
    )


def count_needing_attention(kind: str, tenants: Tenants = None) -> AttentionSummary:
    """Returns only the count of `tasks_needing_attention`, which needs no task row."""
    namespaces = filter_by_tenants(Namespace.objects.all(), "application_id", tenants).values_list(
        "namespace_id", flat=True
    )
    needing = Task.objects.filter(namespace_id__in=list(namespaces), attention=kind)
    return AttentionSummary(using_index(needing, "task_needing_attention").order_by()[: COUNTED_MAX + 1].count(), None)


unknown_tasks = partial(tasks_needing_attention, "UNKNOWN")
dead_letters = partial(tasks_needing_attention, "DEAD")


def stopped_workflows(tenants: Tenants = None) -> AttentionSummary:
    """The times are approximate, because they come from the tasks that were counted."""
    namespaces = filter_by_tenants(Namespace.objects.filter(pk__in=stopped.namespace_ids()), "application_id", tenants)
    count_by_application: Counter[str] = Counter()
    times: list[int] = []
    for namespace_id, application in namespaces.values_list("namespace_id", "application__name"):
        ended = stopped.of_namespace(namespace_id).order_by().values_list("finished_at", flat=True)[: COUNTED_MAX + 1]
        count_by_application += Counter({application: len(ended)})
        times += [from_datetime(at) for at in ended if at is not None]
    names = tuple(name for name, _count in count_by_application.most_common())
    return AttentionSummary(
        min(len(times), COUNTED_MAX + 1), min(times, default=None), names, sorted(times)[-AGED_MAX:]
    )


def full_queues(tenants: Tenants = None) -> AttentionSummary:
    """`oldest_at` is None, because nothing records when a queue became full."""
    full = filter_by_tenants(Queue.objects.filter(QUEUE_IS_FULL, deleted_at=None), "application_id", tenants)
    return replace(_summarize(full, "updated_at"), oldest_at=None)


def paused_queues(tenants: Tenants = None) -> AttentionSummary:
    return _summarize(filter_by_tenants(Queue.objects.filter(paused=True), "application_id", tenants), "updated_at")


def paused_functions(tenants: Tenants = None) -> AttentionSummary:
    pauses = filter_by_tenants(HandlerPause.objects.all(), "namespace__application_id", tenants)
    return _summarize(pauses, "paused_at", names=("namespace__application__name", "namespace__name", "handler"))


def late(tenants: Tenants = None) -> AttentionSummary:
    """Reports the applications whose sweeps or schedules are overdue, which shows that the servers are behind."""
    with reading() as tx:
        due_by = tx.now_us - LATE_SECONDS * US_PER_SECOND
        overdue_since = dict(due_by_application(tx, due_by))
    plans = Plan.objects.filter(next_fire_at__lte=due_by).values_list("namespace__application_id")
    for application_id, at in plans.annotate(Min("next_fire_at")):
        overdue_since[application_id] = min(from_datetime(at), overdue_since.get(application_id, from_datetime(at)))
    names = dict(Application.objects.values_list("application_id", "name")) if overdue_since else {}
    late_applications = sorted(
        (at, names[late_id]) for late_id, at in overdue_since.items() if tenants is None or late_id in tenants
    )
    return AttentionSummary(
        len(late_applications),
        late_applications[0][0] if late_applications else None,
        tuple(name for _since, name in late_applications),
    )


def failing_webhooks(tenants: Tenants = None) -> AttentionSummary:
    failing = Webhook.objects.filter(failing_since__lt=seconds_ago(FAILING_WEBHOOK_SECONDS))
    return _summarize(filter_by_tenants(failing, "namespace__application_id", tenants), "failing_since")


def silent_nodes(tenants: Tenants = None) -> AttentionSummary:
    """`tenants` is ignored, because every server serves all tenants."""
    silent = Node.objects.filter(heartbeat_at__lt=seconds_ago(SILENT_NODE_SECONDS)).exclude(state="STOPPED")
    return _summarize(silent, "heartbeat_at", names=("node_id",))


def _summarize(rows: QuerySet[Any], since: str, *, names: Sequence[str] = FULL_NAME) -> AttentionSummary:
    oldest_first = rows.order_by(since).values_list(since, *names)[: COUNTED_MAX + 1]
    oldest_at = from_datetime(oldest_first[0][0]) if oldest_first else None
    return AttentionSummary(len(oldest_first), oldest_at, tuple(" / ".join(names) for _since, *names in oldest_first))


@dataclass(frozen=True, slots=True)
class NamedQueue:
    queue_id: str
    application: str
    namespace: str
    queue: str

    @property
    def name(self) -> str:
        return f"{self.application} / {self.namespace} / {self.queue}"


@dataclass(frozen=True, slots=True)
class QueueLoad(NamedQueue):
    unfinished: int
    running: int
    paused: bool
    delayed: int = 0
    backing_off: int = 0


@dataclass(frozen=True, slots=True)
class PriorityBacklog(NamedQueue):
    priority: int
    waiting: int
    oldest_seconds: float
    is_starving: bool


def loads_of(queues: QuerySet[Queue]) -> list[QueueLoad]:
    return [QueueLoad(*row) for row in queues.values_list("queue_id", *FULL_NAME, "unfinished", "running", "paused")]


def backlogs_of(tx: Tx, queue: QueueLoad, *, rows_max: int | None = None) -> list[PriorityBacklog]:
    names = (queue.queue_id, queue.application, queue.namespace, queue.queue)
    backlog_by_priority = statistics.backlog(tx, queue.queue_id, tx.now_us, rows_max=rows_max)
    starved = starving_priorities(tx, queue.queue_id, statistics.oldest_of(backlog_by_priority))
    backlogs = []
    for priority, (waiting, oldest_at) in backlog_by_priority.items():
        waited_us = max(0, tx.now_us - oldest_at)
        backlogs.append(PriorityBacklog(*names, priority, waiting, waited_us / US_PER_SECOND, priority in starved))
    return backlogs


def backlog(tenants: Tenants = None) -> list[tuple[QueueLoad, list[PriorityBacklog]]]:
    queues = filter_by_tenants(Queue.objects.filter(unfinished__gt=0), "application_id", tenants).order_by(*FULL_NAME)
    with reading() as tx:
        lines = [(queue, backlogs_of(tx, queue)) for queue in loads_of(queues)]
    return [(queue, backlogs) for queue, backlogs in lines if backlogs]


def starving(tenants: Tenants = None) -> AttentionSummary:
    """Reports the queues with a starving priority. For speed, only the first tasks of a long queue are read."""
    queues = filter_by_tenants(Queue.objects.filter(unfinished__gt=0), "application_id", tenants)
    starved: list[tuple[int, str]] = []
    is_minimum = False
    with reading() as tx:
        for queue_id, unfinished, policy, *name in queues.values_list(
            "pk", "unfinished", "namespace__policy", *FULL_NAME
        ):
            if unfinished > statistics.LONG_QUEUE:
                oldest = statistics.longest_waits(tx, queue_id, tx.now_us)
                # Under the policy AGED, all priorities share one order. If a priority has no task among the first
                # ones, it is missed, so the count may be too low.
                is_minimum |= policy == Policy.AGED
            else:
                oldest = statistics.oldest_of(statistics.backlog(tx, queue_id, tx.now_us))
            starved += [(oldest[priority], " / ".join(name)) for priority in starving_priorities(tx, queue_id, oldest)]
    starved.sort()
    names = tuple(dict.fromkeys(name for _at, name in starved))
    return AttentionSummary(len(starved), starved[0][0] if starved else None, names, is_minimum=is_minimum)


@dataclass(frozen=True, slots=True)
class DeadGroup:
    queue_id: str
    queue: str
    handler: str
    error_code: str
    count: int
    sample_id: str
    first_at: int
    last_at: int


def dead_groups(tenants: Tenants = None) -> tuple[list[DeadGroup], bool]:
    """Groups the dead letters by queue, handler and error code. Also returns whether some may have been left out."""
    groups: list[DeadGroup] = []
    is_truncated = False
    namespaces = filter_by_tenants(Namespace.objects.all(), "application_id", tenants)
    with reading() as tx:
        index = tx.dialect.force_index("task_needing_attention")
        for namespace_id, application, namespace in namespaces.values_list("namespace_id", "application__name", "name"):
            rows = tx.rows(
                "SELECT t.queue_id, q.name, h.handler, t.error_code, COUNT(*), MIN(t.task_id),"
                " MIN(t.finished_at), MAX(t.finished_at) FROM"
                f" (SELECT task_id, queue_id, handler_ref, error_code, finished_at FROM orbit_task{index}"
                f" WHERE namespace_id = %s AND attention = 'DEAD' ORDER BY task_id LIMIT {GROUPED_MAX}) t"
                " JOIN orbit_queue q ON q.queue_id = t.queue_id JOIN orbit_handler h ON h.handler_ref = t.handler_ref"
                " GROUP BY t.queue_id, q.name, h.handler, t.error_code",
                [namespace_id],
            )
            of_namespace = [
                DeadGroup(queue_id, f"{application} / {namespace} / {queue}", handler, code or "", *figures)
                for queue_id, queue, handler, code, *figures in rows
            ]
            is_truncated = is_truncated or sum(group.count for group in of_namespace) == GROUPED_MAX
            groups += of_namespace
    return sorted(groups, key=lambda group: (-group.count, group.queue, group.handler)), is_truncated


def held_queues(tenants: Tenants = None) -> AttentionSummary:
    held = Queue.objects.filter(held_until__gt=database_now_us())
    return _summarize_holds(filter_by_tenants(held, "application_id", tenants), FULL_NAME)


def held_keys(tenants: Tenants = None) -> AttentionSummary:
    """Reports the fairness keys on hold. No index has their times, so only queues that report a hold are searched."""
    now_us = database_now_us()
    queues = filter_by_tenants(Queue.objects.filter(keys_held_until__gt=now_us), "application_id", tenants)
    held = FairnessKey.objects.filter(queue_id__in=list(queues.values_list("pk", flat=True)), held_until__gt=now_us)
    return _summarize_holds(held, ("queue__name", "fairness_key"))


def _summarize_holds(held: QuerySet[Any], names: Sequence[str]) -> AttentionSummary:
    found = list(held.order_by("-held_until").values_list("held_until", *names)[: COUNTED_MAX + 1])
    ends_at = from_datetime(found[0][0]) if found else None
    # Nothing records when a hold began, so `oldest_at` is None.
    return AttentionSummary(len(found), None, tuple(" / ".join(parts) for _until, *parts in found), ends_at=ends_at)


def old_snapshots(tenants: Tenants = None) -> AttentionSummary:
    """Reports the database snapshots that have been held for long enough to slow claims.

    While one is open, the database keeps the index entries of deleted and changed rows, and claims must pass them.
    That slows every tenant, but only an operator of all tenants sees who holds the snapshots.
    """
    since = backend_of(connections[DATABASE]).upkeep.old_snapshots(seconds_ago(OLD_SNAPSHOT_SECONDS))
    names = sorted(since, key=lambda name: since[name]) if tenants is None else []
    return AttentionSummary(len(since), min(since.values(), default=None), tuple(names))
