"""Opens, resumes, checks, closes and deletes worker sessions.

A session's row names the one connection that owns it. When a worker resumes the session, the previous owner is closed,
at once on the same server and within a second on another.
"""

import json
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from django.db.models import F, QuerySet

from tasks_app import ids
from tasks_app.databases import crash_points
from tasks_app.databases.dialect import placeholders
from tasks_app.databases.transactions import Tx, reading, run_transaction
from tasks_app.domain.core.attempts.attempts import release_in
from tasks_app.domain.core.ledger.transitions import Ledger
from tasks_app.domain.core.records.rows import TaskRow, held_by_session
from tasks_app.domain.core.submission.registry import handler_refs
from tasks_app.domain.inquiries.asking import due_subjects
from tasks_app.domain.tenants import queues
from tasks_app.domain.tenants.credentials import Principal, principal_of, principal_query, reload_principal
from tasks_app.errors import NotFound, Unauthenticated
from tasks_app.instants import US_PER_SECOND, from_datetime, to_datetime
from tasks_app.limits import SESSION_RESUME_SECONDS
from tasks_app.models import Queue
from tasks_app.rules.attempt_items import AttemptRef, Claimant
from tasks_app.rules.inquiries import Subject
from tasks_app.states import Action
from workers_app.models import CLOSE_REASON_LENGTH_MAX, WorkerSession
from workers_app.protocol.client_messages import Capability, Hello
from workers_app.protocol.closing import Closure

DEAD_AFTER_SECONDS = 120  # without a heartbeat
PRUNE_AFTER_SECONDS = 24 * 3600
PRUNE_BATCH = 200

SEEN_EVERY_SECONDS = 5


@dataclass(frozen=True, slots=True)
class OpenedSession:
    session_id: str
    resumed: bool
    capabilities: dict[int, Capability]
    owned: tuple[TaskRow, ...]
    now_us: int
    queue_ids: tuple[str, ...]


def open_session(principal: Principal, hello: Hello, *, node_id: str, connection_id: str) -> OpenedSession:
    """Resumes the session in `hello` if it still owns tasks or has only just disconnected, or else creates one."""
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
    """Returns the worker's handlers by `handler_ref`. Tasks with recorded steps use a second ref for each handler.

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

    Returns False if another connection has resumed it. The worker then keeps the reservations that the new connection's
    `welcome` message lists. Closing and resuming both lock the session's row, so no reservation is both listed and
    released.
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
                # An `unsent` attempt was started by a claim, but the worker never got its offer. So its start can be
                # undone even after a takeover.
                to_release = [ref for ref in unstarted if ref.unsent or ref.attempt_id >= first_id_after_resume]
        if to_release:
            ledger = Ledger(tx)
            release_in(ledger, to_release, wait=True)
            ledger.flush()
            crash_points.point("release.before_commit")
        return closed_rows == 1

    return run_transaction(run, on_unknown=lambda: run_transaction(run))


def note_refusal(session_id: str, credential_id: str, closure: Closure) -> None:
    """Records why a connection was closed before it could resume its session."""
    session = WorkerSession.objects.filter(pk=session_id, credential_id=credential_id)
    run_transaction(lambda tx: _store_closure(tx, session, closure))


def _store_closure(tx: Tx, session: QuerySet[WorkerSession], closure: Closure) -> None:
    reason = closure.reason[:CLOSE_REASON_LENGTH_MAX]
    session.update(closed_at=tx.now_us, close_code=closure.code, close_reason=reason)


def prune() -> int:
    """Disconnects the sessions without a heartbeat, and deletes old ones. Returns how many it has deleted."""

    def run(tx: Tx) -> int:
        without_heartbeat = WorkerSession.objects.filter(seen_at__lt=tx.now_us - DEAD_AFTER_SECONDS * US_PER_SECOND)
        without_heartbeat.filter(connection_id__isnull=False).update(connection_id=None, disconnected_at=F("seen_at"))
        old = WorkerSession.objects.filter(disconnected_at__lt=tx.now_us - PRUNE_AFTER_SECONDS * US_PER_SECOND)
        batch = list(old.order_by("disconnected_at").values_list("pk", flat=True)[:PRUNE_BATCH])
        return WorkerSession.objects.filter(pk__in=batch, disconnected_at__isnull=False).delete()[0]

    return run_transaction(run)


@dataclass(frozen=True, slots=True)
class Connected:
    connection_id: str
    credential_id: str
    claimant: Claimant


@dataclass(frozen=True, slots=True)
class WatchReport:
    now_us: int
    taken_over: frozenset[str]  # These three have connection ids.
    unauthorised: frozenset[str]
    drain_requested: frozenset[str | None]
    paused_queues: frozenset[str]
    due_inquiries: frozenset[Subject]
    newest_event_id: str  # empty if there is none


def watch(
    connected: Sequence[Connected], *, reserved_queues: Collection[str], mark_seen: bool, inquiries: bool = False
) -> WatchReport:
    """Finds out what must end or change the connections.

    `reserved_queues` are those in which the workers have reservations, and are checked for a pause. `mark_seen` also
    writes the sessions' heartbeats, and `inquiries` also looks for due inquiries.
    """
    with reading() as tx:
        principals, rows = _read_by_credential(tx, connected)
        now_us = tx.now_us
        has_due = any(row.next_inquiry_at is not None and row.next_inquiry_at <= now_us for row in rows)
        due_inquiries = due_subjects(tx) if inquiries and has_due else frozenset()
    taken_over = _revive_and_find_taken_over(connected, rows)
    unauthorised = _unauthorised(connected, principals)
    if mark_seen:
        _mark_seen([connection.claimant.session_id for connection in connected], now_us)
    return WatchReport(
        now_us=now_us,
        taken_over=taken_over,
        unauthorised=unauthorised,
        drain_requested=frozenset(row.connection_id for row in rows if row.drain_requested_at is not None),
        paused_queues=_paused_among(reserved_queues),
        due_inquiries=due_inquiries,
        newest_event_id=max((row.newest_event_id or "" for row in rows), default=""),
    )


class _WatchedRow(NamedTuple):
    session_id: str
    connection_id: str | None
    drain_requested_at: int | None
    next_inquiry_at: int | None  # of any queue; it is read with the session to save a statement
    newest_event_id: str | None  # of the whole table; read here for the same reason


def _read_by_credential(
    tx: Tx, connected: Sequence[Connected]
) -> tuple[dict[str, Principal | None], list[_WatchedRow]]:
    sessions_by_credential: defaultdict[str, list[str]] = defaultdict(list)
    for connection in connected:
        sessions_by_credential[connection.credential_id].append(connection.claimant.session_id)
    principals: dict[str, Principal | None] = {}
    rows: list[_WatchedRow] = []
    for credential_id, session_ids in sessions_by_credential.items():
        principals[credential_id], session_rows = _read_watched(tx, credential_id, session_ids)
        rows += session_rows
    return principals, rows


def _read_watched(tx: Tx, credential_id: str, session_ids: Sequence[str]) -> tuple[Principal | None, list[_WatchedRow]]:
    """The principal is None if workers may no longer use the credential."""
    credential, params = principal_query(tx, credential_id)
    rows = tx.rows(
        "SELECT s.session_id, s.connection_id, s.drain_requested_at,"
        " (SELECT MIN(due_at) FROM orbit_inquiry WHERE due_at IS NOT NULL),"
        " (SELECT MAX(event_id) FROM orbit_event), p.*"
        f" FROM orbit_worker_session s LEFT JOIN ({credential}) p ON TRUE"
        f" WHERE s.session_id IN ({placeholders(session_ids)})",
        [*params, *session_ids],
    )
    if not rows:  # The sessions were deleted, so the join has no row for the credential either.
        return _principal_if_permitted(tx, tx.rows(credential, params)), []
    # Each row has the session's columns and then the credential's, which are NULL if the join found none.
    split = len(_WatchedRow._fields)
    principal_rows = [row[split:] for row in rows if row[split] is not None]
    return _principal_if_permitted(tx, principal_rows), [_WatchedRow._make(row[:split]) for row in rows]


def _revive_and_find_taken_over(connected: Sequence[Connected], rows: Sequence[_WatchedRow]) -> frozenset[str]:
    owners = {row.session_id: row.connection_id for row in rows}
    taken_over = set()
    for connection in connected:
        owner = owners.get(connection.claimant.session_id, "")  # "" if the session was deleted
        # `prune` marked the session as disconnected, because this server could not write its heartbeats.
        if owner is None:
            _revive(connection)
        elif owner != connection.connection_id:
            taken_over.add(connection.connection_id)
    return frozenset(taken_over)


def _revive(connection: Connected) -> None:
    unowned = WorkerSession.objects.filter(pk=connection.claimant.session_id, connection_id=None)
    run_transaction(
        lambda tx: unowned.update(connection_id=connection.connection_id, disconnected_at=None, seen_at=tx.now_us)
    )


def _unauthorised(connected: Sequence[Connected], principals: Mapping[str, Principal | None]) -> frozenset[str]:
    unauthorised = set()
    for connection in connected:
        principal = principals[connection.credential_id]
        if principal is None or not all(map(principal.in_scope, connection.claimant.queue_ids)):
            unauthorised.add(connection.connection_id)
    return frozenset(unauthorised)


def _paused_among(queue_ids: Collection[str]) -> frozenset[str]:
    if not queue_ids:
        return frozenset()
    return frozenset(Queue.objects.filter(pk__in=queue_ids, paused=True).values_list("pk", flat=True))


def _mark_seen(session_ids: Sequence[str], now_us: int) -> None:
    """A locked row is skipped, so that it does not delay the check for all applications."""

    def run(tx: Tx) -> None:
        owned = WorkerSession.objects.filter(pk__in=session_ids, connection_id__isnull=False)
        unlocked = list(owned.select_for_update(skip_locked=True).values_list("pk", flat=True))
        WorkerSession.objects.filter(pk__in=unlocked).update(seen_at=now_us)

    run_transaction(run)


def _principal_if_permitted(tx: Tx, principal_rows: Sequence[tuple[Any, ...]]) -> Principal | None:
    try:
        principal = principal_of(tx, principal_rows)
    except Unauthenticated:
        return None
    return principal if principal.may(Action.WORKERS_CONNECT) and principal.may(Action.WORKERS_CONSUME) else None
