"""Reads which workers are connected to any server, and which tasks have no worker to run them."""

import json
from collections.abc import Collection, Sequence
from datetime import datetime
from itertools import islice
from typing import NamedTuple

from django.db.models import Count, Min, QuerySet

from tasks_app.databases.index_hints import using_index
from tasks_app.databases.transactions import Tx, database_now_us, reading
from tasks_app.domain.queries.wait_reasons import Worker
from tasks_app.domain.reports import statistics
from tasks_app.domain.reports.attention import SILENT_NODE_SECONDS, AttentionSummary, Tenants, filter_by_tenants
from tasks_app.domain.reports.statistics import ready_groups
from tasks_app.domain.tenants import queues
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.instants import US_PER_SECOND, from_datetime
from tasks_app.models import Handler, HandlerPause, Queue, Task
from tasks_app.states import Lane, TaskState
from workers_app.models import WorkerSession


def connected_workers(*namespace_ids: str) -> list[Worker]:
    """Returns the workers that accept tasks and have a recent heartbeat. Those of a killed server have none."""
    with reading() as tx:
        now_us = tx.now_us
    return workers_at(now_us, namespace_ids)


def workers_at(now_us: int, namespace_ids: Collection[str]) -> list[Worker]:
    accepting = sessions_at(now_us).filter(capacity__gt=0, draining=False, drain_requested_at=None)
    return [
        Worker(
            session_id=session.session_id,
            queue_ids=frozenset(json.loads(session.queue_ids)),
            handlers=frozenset((handler, version) for handler, version in json.loads(session.handlers)),
            resource_keys=session.resource_keys,
            capacity=session.capacity,
            normal_reserved_slots=session.normal_reserved_slots,
            steps=session.steps,
        )
        for session in accepting.filter(namespace_id__in=namespace_ids)
    ]


def sessions_at(now_us: int) -> QuerySet[WorkerSession]:
    """Returns the sessions that are connected and have a recent heartbeat at this time."""
    return WorkerSession.objects.filter(disconnected_at=None, seen_at__gt=now_us - SILENT_NODE_SECONDS * US_PER_SECOND)


class ListedWorker(NamedTuple):
    session: WorkerSession
    queues: list[str]  # their names
    running: int


def page(
    principal: Principal, queue_id: str | None, app_version: str | None, limit: int, after: str | None
) -> tuple[list[ListedWorker], str | None]:
    """Returns workers, and the session ID to continue after."""
    sessions = sessions_at(database_now_us()).filter(namespace_id=principal.namespace_id, pk__gt=after or "")
    if queue_id is not None:
        sessions = sessions.filter(queue_ids__contains=queues.get(principal, queue_id).pk)
    matching = (
        session
        for session in sessions.order_by("pk")
        if any(map(principal.in_scope, json.loads(session.queue_ids))) and app_version in (None, session.versions.app)
    )
    found = list(islice(matching, limit + 1))
    return listed(principal, found[:limit]), found[limit - 1].pk if len(found) > limit else None


def listed(principal: Principal, sessions: Sequence[WorkerSession]) -> list[ListedWorker]:
    queue_ids = [list(filter(principal.in_scope, json.loads(session.queue_ids))) for session in sessions]
    names = dict(Queue.objects.filter(pk__in=set().union(*queue_ids)).values_list("pk", "name"))
    running = running_per_session(names) if names else {}
    return [
        ListedWorker(session, sorted(names[queue_id] for queue_id in own), running.get(session.pk, 0))
        for session, own in zip(sessions, queue_ids, strict=True)
    ]


def running_per_session(queue_ids: Collection[str]) -> dict[str | None, int]:
    running = using_index(Task.objects.filter(queue_id__in=queue_ids, state=TaskState.RUNNING), "task_to_claim")
    return dict(running.values_list("session_id").annotate(tasks=Count("*")))


class _Silent(NamedTuple):
    application: str
    sessions: int
    since: datetime


def unresponsive_workers(tenants: Tenants = None) -> AttentionSummary:
    """Counts the sessions that are marked as connected, but whose heartbeats have stopped."""
    with reading() as tx:
        silent = WorkerSession.objects.filter(seen_at__lt=tx.now_us - SILENT_NODE_SECONDS * US_PER_SECOND)
    silent = filter_by_tenants(silent.filter(connection_id__isnull=False), "namespace__application_id", tenants)
    rows = silent.values_list("namespace__application__name").annotate(Count("pk"), Min("seen_at"))
    most_first = sorted(map(_Silent._make, rows), key=lambda row: (-row.sessions, row.application))
    return AttentionSummary(
        sum(row.sessions for row in most_first),
        min((from_datetime(row.since) for row in most_first), default=None),
        tuple(row.application for row in most_first),
    )


def stranded(tenants: Tenants = None) -> AttentionSummary:
    """Returns the unpaused (queue, handler) pairs that have due tasks, but no connected worker that can run them."""
    busy = filter_by_tenants(Queue.objects.filter(unfinished__gt=0, paused=False), "application_id", tenants)
    busy_queues = list(busy.select_related("application").order_by("application__name", "name"))
    with reading() as tx:
        handler_ids_per_queue = [_waiting_handlers(tx, queue) for queue in busy_queues]
    handlers = Handler.objects.in_bulk({ref for refs in handler_ids_per_queue for ref in refs})
    workers = connected_workers(*{queue.namespace_id for queue in busy_queues})
    paused = set(HandlerPause.objects.values_list("namespace_id", "handler")) if handlers else set()
    labels = []
    for queue, refs in zip(busy_queues, handler_ids_per_queue, strict=True):
        can_run = {pair for worker in workers if queue.pk in worker.queue_ids for pair in worker.handlers}
        for ref in refs:
            handler = handlers[ref]
            is_paused = (handler.namespace_id, handler.handler) in paused
            if not is_paused and (handler.handler, handler.handler_version) not in can_run:
                labels.append(f"{queue.application.name} / {queue.name}: {handler.handler}")
    return AttentionSummary(len(labels), None, tuple(labels))


def _waiting_handlers(tx: Tx, queue: Queue) -> list[int]:
    if queue.unfinished > statistics.LONG_QUEUE:
        # `DISTINCT` would read every task. This takes one index lookup for each (lane, handler, tier) instead.
        groups = ready_groups(tx, queue.pk)
        return sorted({handler_ref for lane, handler_ref, _tier in groups if lane in (Lane.OPEN, Lane.KEYED)})
    rows = tx.rows(
        f"SELECT DISTINCT handler_ref FROM orbit_task{tx.dialect.force_index('task_to_claim')}"  # noqa: S608
        f" WHERE queue_id = %s AND state = 'READY' AND lane IN ({Lane.OPEN.value}, {Lane.KEYED.value})",
        [queue.pk],
    )
    return [handler_ref for (handler_ref,) in rows]
