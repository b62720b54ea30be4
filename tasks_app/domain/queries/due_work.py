"""Tells a worker which handlers have READY tasks, and whether anything is left for it if it runs with `--burst`.

With that option, the worker exits when the answer is NOTHING, so that answer must not miss work that is on its way.
There are two races:

- A task can move from one kind of work to another, for example when a sweep makes it ready. Separate queries could miss
  it in both places, so one statement checks every kind.
- The clock is read before that statement. A row that is written in between may be due at once, but later than the time
  that was read. So the filters with `F("opened_at")` and `F("updated_at")` also match a row that was already due when
  it was written.
"""

from collections.abc import Collection, Sequence
from enum import Enum
from typing import Any, NamedTuple

from django.db.models import Case, Exists, F, OuterRef, Q, QuerySet, Subquery, Value, When

from tasks_app.databases.dialect import placeholders
from tasks_app.databases.transactions import Tx, database_now_us, reading
from tasks_app.domain.tenants import queues
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.models import (
    Attempt,
    FairnessKey,
    Handler,
    HandlerPause,
    Inquiry,
    Namespace,
    Plan,
    Queue,
    Task,
    TaskSequence,
    Wait,
)
from tasks_app.states import Lane, TaskState


class Due(Enum):
    """A worker waits for TASKS without a time limit, and for the other kinds of work only for a while."""

    TASKS = "TASKS"  # The worker runs a task, or can start one as soon as the limits allow.
    MAINTENANCE = "MAINTENANCE"  # A server has yet to fire a schedule, sweep a task or wake a parent.
    INQUIRIES = "INQUIRIES"  # Workers are to be asked, or are being asked, about the outcome of an UNKNOWN task.
    NOTHING = "NOTHING"


def find(
    principal: Principal,
    worker_name: str,
    queue_ids: Collection[str],
    handlers: Collection[tuple[str, str]],
    *,
    resource_keys: bool,
) -> Due:
    """Returns what a worker still has to wait for. `resource_keys` says whether it takes tasks that have one.

    `handlers` are (name, version) pairs. A queue that does not exist counts as empty.
    """
    for queue_id in queue_ids:
        principal.require_queue(queue_id)
    now_us = database_now_us()
    namespace = Namespace.objects.get(pk=principal.namespace_id)
    queues = Queue.objects.filter(namespace=namespace, pk__in=queue_ids).annotate(closed=_is_paused_or_held(now_us))
    is_closed = dict(queues.values_list("pk", "closed"))
    existing_queues = list(is_closed)
    handler_refs = list(_unpaused_handlers(namespace, handlers).values_list("pk", flat=True))
    tasks = Task.objects.filter(queue_id__in=existing_queues)

    open_queues = [queue_id for queue_id, closed in is_closed.items() if not closed]
    # The lane precedes the handler in the index of READY tasks. The filter lists every lane, so that the database can
    # seek to these handlers instead of reading the backlogs of others.
    ready = _unblocked(namespace, now_us).filter(
        queue_id__in=open_queues, lane__in=Lane.values, handler__in=handler_refs
    )
    ready = ready.filter(dispatch_at__isnull=False)  # Always true, but PostgreSQL needs it for that index.
    if not resource_keys:
        ready = ready.filter(resource=None)
    reserved = tasks.filter(state=TaskState.RESERVED, handler__in=handler_refs)
    # Only this worker's running tasks count, or cron would pile up commands behind one long task.
    own_attempt = Attempt.objects.filter(pk=OuterRef("attempt_id"), worker_name=worker_name)
    running = tasks.filter(Exists(own_attempt), state=TaskState.RUNNING)
    postponed = _postponed_or_throttled(now_us).filter(queue_id__in=open_queues, handler__in=handler_refs)
    if not resource_keys:
        postponed = postponed.filter(resource=None)

    unswept = tasks.filter(application_id=namespace.application_id, wake_at__lte=now_us)
    plans = Plan.objects.filter(namespace=namespace, next_fire_at__lte=now_us)
    sequences = TaskSequence.objects.filter(namespace_id=namespace.pk, recheck_at__lte=now_us)
    parents = _parents_to_check(existing_queues)

    # An inquiry is open while it has a `due_at`.
    is_to_be_asked = Q(due_at__lte=now_us) | Q(due_at=F("opened_at"))
    is_being_asked = Q(asked_at__isnull=False, answered_at=None) | Q(asked_at__gt=F("answered_at"))
    inquiries = Inquiry.objects.filter(due_at__isnull=False, queue_id__in=existing_queues, handler_ref__in=handler_refs)

    kind = Case(
        When(Exists(running) | Exists(reserved) | Exists(ready), then=Value(Due.TASKS.value)),
        When(Exists(unswept) | Exists(plans) | Exists(parents) | Exists(sequences), then=Value(Due.MAINTENANCE.value)),
        # Only a sweep can make these ready. They come after MAINTENANCE, so that they do not hide a stalled sweep.
        When(Exists(postponed), then=Value(Due.TASKS.value)),
        When(Exists(inquiries.filter(is_to_be_asked | is_being_asked)), then=Value(Due.INQUIRIES.value)),
        default=Value(Due.NOTHING.value),
    )
    return Due(Namespace.objects.annotate(due=kind).values_list("due", flat=True).get(pk=namespace.pk))


def _parents_to_check(queue_ids: list[str]) -> QuerySet[Wait]:
    """A parent that waits for its children watches one unfinished child. Returns the waits whose child has ended."""
    live_child = Task.objects.filter(pk=OuterRef("child_id"), finished_at=None)
    # The queue comes from a subquery, because a join could begin by reading every task of the queues.
    waits: QuerySet[Any] = Wait.objects.alias(
        queue=Subquery(Task.objects.filter(pk=OuterRef("task_id")).values("queue_id"))
    )
    return waits.filter(~Exists(live_child), child_id__isnull=False, queue__in=queue_ids)


def _unpaused_handlers(namespace: Namespace, handlers: Collection[tuple[str, str]]) -> QuerySet[Handler]:
    matches = Q(pk__in=[])  # This matches nothing, whereas an empty Q would match everything.
    for version in {version for _, version in handlers}:
        names = [name for name, its_version in handlers if its_version == version]
        matches |= Q(handler_version=version, handler__in=names)
    paused = HandlerPause.objects.filter(namespace=namespace).values("handler")
    return Handler.objects.filter(matches, namespace=namespace).exclude(handler__in=paused)


def _is_paused_or_held(now_us: int) -> Q:
    return Q(paused=True) | Q(held_until__gt=now_us)


def _has_closed_key(now_us: int) -> Exists:
    own_key = FairnessKey.objects.filter(queue=OuterRef("queue"), fairness_key=OuterRef("fairness_key"))
    return Exists(own_key.filter(_is_paused_or_held(now_us)))


def _postponed_or_throttled(now_us: int) -> QuerySet[Task]:
    """Returns the tasks that are SCHEDULED although they are due.

    Postponing or throttling a task stores its due time in its `Wait` row, and sets a later `available_at`. That row
    outlasts the wait, so it counts only if it belongs to the task's last attempt.
    """
    is_due = Q(wait__until__lte=now_us) | Q(wait__until__lte=F("updated_at"))
    return Task.objects.filter(is_due, ~_has_closed_key(now_us), wait__attempt=F("attempts"), state=TaskState.SCHEDULED)


def _unblocked(namespace: Namespace, now_us: int) -> QuerySet[Task]:
    """Returns the READY tasks whose fairness key is open, and that need no resource key or can get it now.

    A task whose resource key has no free permit is left out, because an UNKNOWN task can keep the key indefinitely.
    """
    # A task in the lane HELD waits for its resource key. It can get the key only if a recheck of the key is pending.
    is_next = ~Q(lane=Lane.HELD) | Q(resource__recheck_at__isnull=False)
    gets_key = Q(resource__held__lt=namespace.resource_limit) & is_next
    return Task.objects.filter(~_has_closed_key(now_us), Q(resource=None) | gets_key, state=TaskState.READY)


class QueueHandlers(NamedTuple):
    queue_id: str
    handlers: list[tuple[str, str]]


def page_of_ready_handlers(
    principal: Principal, *, limit: int, after: str | None
) -> tuple[list[QueueHandlers], str | None]:
    page_of_queues, continue_after = queues.page(principal, limit=limit, after=after)
    if not page_of_queues:
        return [], continue_after
    by_queue = {queue.queue_id: QueueHandlers(queue.queue_id, []) for queue in page_of_queues}
    queue_ids = list(by_queue)
    with reading() as tx:
        rows = tx.rows(
            f"SELECT g.queue_id, h.handler, h.handler_version FROM ({_groups_sql(tx, queue_ids)}) g"
            f" {tx.dialect.ordered_join} orbit_handler h ON h.handler_ref = g.handler_ref",
            queue_ids,
        )
    for queue_id, name, version in sorted(set(rows)):
        by_queue[queue_id].handlers.append((name, version))
    return list(by_queue.values()), continue_after


def _groups_sql(tx: Tx, queue_ids: Sequence[str]) -> str:
    """Selects each queue's handlers that have READY tasks, reading one index row for each handler and lane.

    The recursive form also returns rows whose `handler_ref` is -1 or NULL, which the caller's join drops.
    """
    ready = f"orbit_task t{tx.dialect.force_index('task_to_claim')} WHERE t.state = 'READY'"
    in_queues = f"queue_id IN ({placeholders(queue_ids)})"
    lanes = " UNION ALL ".join(f"SELECT {lane} AS lane" for lane in Lane.values)
    if not tx.dialect.has_correlated_ranges:
        # MySQL cannot seek to the next handler in a subquery, so this probes each of the namespace's handlers in the
        # lanes that have tasks. GROUP BY would scan the queue if the table's statistics are old.
        in_lane = f"SELECT 1 FROM {ready} AND t.queue_id = q.queue_id AND t.lane = lanes.lane"
        join = tx.dialect.ordered_join
        return (
            f"SELECT q.queue_id, own.handler_ref FROM orbit_queue q {join} ({lanes}) lanes"
            f" {join} orbit_handler own ON own.namespace_id = q.namespace_id WHERE {in_queues}"
            f" AND ({in_lane} LIMIT 1) = 1 AND ({in_lane} AND t.handler_ref = own.handler_ref LIMIT 1) = 1"
        )
    following = (
        f"SELECT CAST(t.handler_ref AS bigint) FROM {ready} AND t.queue_id = w.queue_id AND t.lane = w.lane"
        " AND t.handler_ref > w.handler_ref ORDER BY t.handler_ref LIMIT 1"
    )
    return (
        "WITH RECURSIVE walk (queue_id, lane, handler_ref) AS ("
        f"SELECT queue_id, lane, CAST(-1 AS bigint) FROM orbit_queue, ({lanes}) lanes WHERE {in_queues}"
        f" UNION ALL SELECT queue_id, lane, ({following}) FROM walk w WHERE w.handler_ref IS NOT NULL"
        ") SELECT * FROM walk"
    )
