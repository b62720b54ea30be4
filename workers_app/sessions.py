"""Opens, resumes, closes and deletes worker sessions.

A session's row names the one connection that owns it. When a worker resumes the session, the previous owner is closed,
at once on the same server and within a second on another.
"""

import json
from collections.abc import Sequence
from dataclasses import dataclass

from django.db.models import F, QuerySet

from tasks_app import ids
from tasks_app.databases import crash_points
from tasks_app.databases.transactions import Tx, run_transaction
from tasks_app.domain.core.attempts.attempts import release_in
from tasks_app.domain.core.ledger.transitions import Ledger
from tasks_app.domain.core.records.rows import TaskRow, held_by_session
from tasks_app.domain.core.submission.registry import handler_refs
from tasks_app.domain.tenants import queues
from tasks_app.domain.tenants.credentials import Principal, reload_principal
from tasks_app.errors import NotFound
from tasks_app.instants import US_PER_SECOND, from_datetime, to_datetime
from tasks_app.limits import SESSION_RESUME_SECONDS
from tasks_app.models import Queue
from tasks_app.rules.attempt_items import AttemptRef
from tasks_app.states import Action
from workers_app.models import CLOSE_REASON_LENGTH_MAX, WorkerSession
from workers_app.protocol.client_messages import Capability, Hello
from workers_app.protocol.closing import Closure

DEAD_AFTER_SECONDS = 120  # without a heartbeat
PRUNE_AFTER_SECONDS = 24 * 3600
PRUNE_BATCH = 200


@dataclass(frozen=True, slots=True)
class OpenedSession:
    session_id: str
    resumed: bool
    capabilities: dict[int, Capability]
    owned: tuple[TaskRow, ...]
    now_us: int
    queue_ids: tuple[str, ...]


def open_session(principal: Principal, hello: Hello, *, node_id: str, connection_id: str) -> OpenedSession:
    """Creates a session, or resumes the one in `hello`. Raises NotFound, PermissionDenied or Unauthenticated."""
    queue_ids = _queue_ids(principal, hello.queues)
    capabilities = _register_handlers(principal.namespace_id, hello)
    # Generated outside the transaction, so that a retry after a lost COMMIT finds its own row and resumes it.
    new_id = ids.new_id(run_transaction(lambda tx: tx.now_us))
    owner = {"namespace_id": principal.namespace_id, "credential_id": principal.credential_id}

    def run(tx: Tx) -> OpenedSession:
        _authorise(reload_principal(tx, principal.credential_id), queue_ids)
        columns = {
            "worker_name": hello.worker_name,
            "sdk": hello.sdk or None,
            "capacity": hello.capacity,
            "queue_ids": json.dumps(queue_ids),
            "handlers": json.dumps(list(hello.capabilities()), ensure_ascii=False),
            "resource_keys": hello.resource_keys,
            "steps": hello.steps,
            "normal_reserved_slots": hello.normal_reserved_slots,
            "draining": False,
            "drain_requested_at": None,
            "node_id": node_id,
            "connection_id": connection_id,
            "connected_at": tx.now_us,
            "seen_at": tx.now_us,
            "disconnected_at": None,
        }
        resumable_ids = [hello.session_id, new_id] if hello.session_id else [new_id]
        for session_id in resumable_ids:
            session = WorkerSession.objects.select_for_update().filter(pk=session_id, **owner).first()
            if session is None:
                continue
            old_and_new_queues = sorted({*json.loads(session.queue_ids), *queue_ids})
            owned = held_by_session(tx, session_id, old_and_new_queues)
            gone_for_us = 0 if session.disconnected_at is None else tx.now_us - from_datetime(session.disconnected_at)
            if owned or gone_for_us <= SESSION_RESUME_SECONDS * US_PER_SECOND:
                WorkerSession.objects.filter(pk=session_id).update(**columns)
                resumed = session_id == hello.session_id
                return OpenedSession(session_id, resumed, capabilities, owned, tx.now_us, queue_ids)
        WorkerSession.objects.create(session_id=new_id, opened_at=to_datetime(tx.now_us), **owner, **columns)
        return OpenedSession(new_id, False, capabilities, (), tx.now_us, queue_ids)

    return run_transaction(run, on_unknown=lambda: run_transaction(run))


def _queue_ids(principal: Principal, names_or_ids: Sequence[str]) -> tuple[str, ...]:
    found = queues.ids_of(principal, names_or_ids)
    for name, queue_id in found.items():
        if queue_id == ids.NO_ID:
            raise NotFound(f"no such queue: {name}")
    return tuple(dict.fromkeys(found.values()))


def _register_handlers(namespace_id: str, hello: Hello) -> dict[int, Capability]:
    """Returns the worker's handlers by `handler_ref`. A handler has a second one for its tasks with recorded steps.

    Missing rows are created now, so that the worker can claim a handler's first task.
    """
    capabilities, handlers = {}, list(hello.capabilities())
    step_variants = (False, True) if hello.steps else (False,)
    for with_steps in step_variants:
        for handler, handler_ref in handler_refs(namespace_id, handlers, with_steps=with_steps).items():
            capabilities[handler_ref] = Capability(*handler)
    return capabilities


def _authorise(principal: Principal, queue_ids: Sequence[str]) -> None:
    """Deleted queues are allowed, so that a worker that reconnects keeps serving the others."""
    principal.require(Action.WORKERS_CONSUME)
    in_namespace = Queue.objects.filter(pk__in=queue_ids, namespace_id=principal.namespace_id)
    known = set(in_namespace.values_list("pk", flat=True))
    for queue_id in queue_ids:
        if queue_id not in known:
            raise NotFound(f"no such queue: {queue_id}")  # the same error for a queue of another namespace
        principal.require_queue(queue_id)


def update_capacity(session_id: str, connection_id: str, *, capacity: int, draining: bool) -> None:
    session = WorkerSession.objects.filter(pk=session_id, connection_id=connection_id)
    run_transaction(lambda tx: session.update(capacity=capacity, draining=draining))


def close_session(
    session_id: str, connection_id: str, *, unstarted: Sequence[AttemptRef] = (), closure: Closure | None = None
) -> bool:
    """Marks the session as disconnected, and releases its unstarted attempts.

    Returns False if another connection has resumed it. The worker then keeps the reservations in that `welcome`.
    Closing and resuming both lock the session's row, so no reservation is both listed and released.
    """
    session = WorkerSession.objects.filter(pk=session_id)

    def run(tx: Tx) -> bool:
        closed_rows = session.filter(connection_id=connection_id).update(connection_id=None, disconnected_at=tx.now_us)
        if closure is not None:  # Also if the worker has reconnected meanwhile, which most do at once.
            _store_closure(tx, session, closure)
        to_release = unstarted
        if unstarted and not closed_rows:
            resumed_session = session.select_for_update().first()
            if resumed_session is not None:
                # This server may have claimed more until it noticed the takeover. Those tasks are not in the `welcome`.
                first_id_after_resume = ids.id_floor(from_datetime(resumed_session.connected_at))
                to_release = [ref for ref in unstarted if ref.unsent or ref.attempt_id >= first_id_after_resume]
        if to_release:
            ledger = Ledger(tx)
            release_in(ledger, to_release, wait=True)
            ledger.flush()
            crash_points.point("release.before_commit")
        return closed_rows == 1

    return run_transaction(run, on_unknown=lambda: run_transaction(run))


def note_refusal(session_id: str, credential_id: str, closure: Closure) -> None:
    session = WorkerSession.objects.filter(pk=session_id, credential_id=credential_id)
    run_transaction(lambda tx: _store_closure(tx, session, closure))


def _store_closure(tx: Tx, session: QuerySet[WorkerSession], closure: Closure) -> None:
    reason = closure.reason[:CLOSE_REASON_LENGTH_MAX]
    session.update(closed_at=tx.now_us, close_code=closure.code, close_reason=reason)


def prune() -> int:
    def run(tx: Tx) -> int:
        without_heartbeat = WorkerSession.objects.filter(seen_at__lt=tx.now_us - DEAD_AFTER_SECONDS * US_PER_SECOND)
        without_heartbeat.filter(connection_id__isnull=False).update(connection_id=None, disconnected_at=F("seen_at"))
        old = WorkerSession.objects.filter(disconnected_at__lt=tx.now_us - PRUNE_AFTER_SECONDS * US_PER_SECOND)
        batch = list(old.order_by("disconnected_at").values_list("pk", flat=True)[:PRUNE_BATCH])
        return WorkerSession.objects.filter(pk__in=batch, disconnected_at__isnull=False).delete()[0]

    return run_transaction(run)
