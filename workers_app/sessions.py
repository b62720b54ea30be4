"""Opens, resumes, checks, closes and deletes worker sessions.

A worker name, a session and a connection are distinct. A session's row names the one connection that owns it. The
previous owner is closed with 4409, immediately on the same node and within a second on another node. A session's
attempts are recorded in the task rows until they are released, finish or expire.
"""

import json
from collections import defaultdict
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from django.db.models import F

from tasks_app import ids
from tasks_app.databases import crash_points
from tasks_app.databases.dialect import placeholders
from tasks_app.databases.transactions import Tx, reading, run_transaction
from tasks_app.domain.tasks.attempts.attempts import release_in
from tasks_app.domain.tasks.ledger.transitions import Ledger
from tasks_app.domain.tasks.records.rows import TaskRow, held_by_session
from tasks_app.domain.tasks.submission.registry import handler_refs
from tasks_app.domain.tasks.unknown.inquiries.asking import due_subjects
from tasks_app.domain.tenants.credentials import Principal, principal_of, principal_query, reload_principal
from tasks_app.errors import NotFound, Unauthenticated
from tasks_app.instants import US_PER_SECOND, from_datetime, to_datetime
from tasks_app.limits import SESSION_RESUME_SECONDS
from tasks_app.models import Queue
from tasks_app.rules.attempt_items import AttemptRef, Claimant
from tasks_app.rules.inquiries import Subject
from tasks_app.states import Action
from workers_app.models import WorkerSession
from workers_app.protocol.client_messages import Capability, Hello

SEEN_EVERY_SECONDS = 5
DEAD_AFTER_SECONDS = 120
PRUNE_AFTER_SECONDS = 24 * 3600
PRUNE_BATCH = 200


@dataclass(frozen=True, slots=True)
class OpenedSession:
    session_id: str
    resumed: bool
    capabilities: dict[int, Capability]  # what it may claim, by handler reference
    owned: tuple[TaskRow, ...]
    now_us: int


def open_session(principal: Principal, hello: Hello, *, node_id: str, connection_id: str) -> OpenedSession:
    """Creates a session, or resumes the one in `hello` if it has the same credential and has not expired.

    Raises NotFound if a queue is not in the namespace, PermissionDenied if a queue is out of scope or the credential
    may not consume, and Unauthenticated if the credential is no longer valid.
    """
    # Handlers without tasks are created too, so that the first submit finds a claimant.
    capabilities = {
        ref: Capability(*handler)
        for with_steps in ((False, True) if hello.steps else (False,))
        for handler, ref in handler_refs(principal.namespace_id, hello.handlers, with_steps=with_steps).items()
    }
    # Generated outside the transaction, so that a retry after a lost COMMIT finds its own row and resumes it.
    new_id = ids.new_id(run_transaction(lambda tx: tx.now_us))
    owner = {"namespace_id": principal.namespace_id, "credential_id": principal.credential_id}

    def run(tx: Tx) -> OpenedSession:
        _authorise(reload_principal(tx, principal.credential_id), hello.queue_ids)
        announced = {
            "worker_name": hello.worker_name,
            "sdk": hello.sdk,
            "capacity": hello.capacity,
            "queue_ids": json.dumps(hello.queue_ids),
            "handlers": json.dumps(hello.handlers, ensure_ascii=False),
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
        for session_id in filter(None, (hello.session_id, new_id)):
            session = WorkerSession.objects.select_for_update().filter(pk=session_id, **owner).first()
            if session is None:
                continue
            owned = held_by_session(tx, session_id, sorted({*json.loads(session.queue_ids), *hello.queue_ids}))
            gone_for_us = 0 if session.disconnected_at is None else tx.now_us - from_datetime(session.disconnected_at)
            if owned or gone_for_us <= SESSION_RESUME_SECONDS * US_PER_SECOND:
                WorkerSession.objects.filter(pk=session_id).update(**announced)
                return OpenedSession(session_id, session_id == hello.session_id, capabilities, owned, tx.now_us)
        WorkerSession.objects.create(session_id=new_id, opened_at=to_datetime(tx.now_us), **owner, **announced)
        return OpenedSession(new_id, False, capabilities, (), tx.now_us)

    return run_transaction(run, on_unknown=lambda: run_transaction(run))


def _authorise(principal: Principal, queue_ids: Sequence[str]) -> None:
    """Allows deleted queues, so that a worker that reconnects keeps serving its other queues."""
    principal.require(Action.WORKERS_CONSUME)
    queues = Queue.objects.filter(pk__in=queue_ids, namespace_id=principal.namespace_id)
    known = set(queues.values_list("pk", flat=True))
    for queue_id in queue_ids:
        if queue_id not in known:
            raise NotFound(f"no such queue: {queue_id}")  # the same error for a queue of another namespace
        principal.require_queue(queue_id)


@dataclass(frozen=True, slots=True)
class Connected:
    connection_id: str
    credential_id: str
    claimant: Claimant


@dataclass(frozen=True, slots=True)
class WatchReport:
    now_us: int
    taken_over: frozenset[str]  # connections that no longer own their session
    unauthorised: frozenset[str]  # connections whose credential was revoked, has expired or has lost permissions
    drain_requested: frozenset[str | None]  # connections that an operator asked to drain
    paused_queues: frozenset[str]
    due_inquiries: frozenset[Subject]
    newest_event_id: str  # empty if there is none


def watch(
    connected: Sequence[Connected], *, reserved_queues: Collection[str], mark_seen: bool, inquiries: bool = False
) -> WatchReport:
    """Checks all connections of a node at once, which `reserved_queues` are paused and, optionally, the inquiries."""
    session_ids = [one.claimant.session_id for one in connected]
    by_credential: defaultdict[str, list[str]] = defaultdict(list)
    for one in connected:
        by_credential[one.credential_id].append(one.claimant.session_id)
    consumers: dict[str, Principal | None] = {}
    rows: list[_WatchedRow] = []
    with reading() as tx:
        for credential_id, its_sessions in by_credential.items():
            consumers[credential_id], its_rows = _read_watched(tx, credential_id, its_sessions)
            rows += its_rows
        now_us = tx.now_us
        has_due = any(row.next_inquiry_at is not None and row.next_inquiry_at <= now_us for row in rows)
        due = due_subjects(tx) if inquiries and has_due else frozenset()
    owners = {row.session_id: row.connection_id for row in rows}
    taken_over = set()
    for one in connected:
        owner = owners.get(one.claimant.session_id, "")
        if owner is None:  # marked as dead while the database was unreachable
            _revive(one)
        elif owner != one.connection_id:
            taken_over.add(one.connection_id)
    unauthorised = frozenset(
        one.connection_id
        for one in connected
        if (principal := consumers[one.credential_id]) is None
        or not all(map(principal.in_scope, one.claimant.queue_ids))
    )
    if mark_seen:
        _mark_seen(session_ids, now_us)
    drain_requested = frozenset(row.connection_id for row in rows if row.drain_requested_at is not None)
    paused = (
        Queue.objects.filter(pk__in=reserved_queues, paused=True).values_list("pk", flat=True)
        if reserved_queues
        else ()
    )
    newest = max((row.newest_event_id or "" for row in rows), default="")
    return WatchReport(now_us, frozenset(taken_over), unauthorised, drain_requested, frozenset(paused), due, newest)


class _WatchedRow(NamedTuple):
    session_id: str
    connection_id: str | None
    drain_requested_at: int | None
    next_inquiry_at: int | None  # of any queue; reading it here saves an idle node a statement
    newest_event_id: str | None  # likewise


def _read_watched(tx: Tx, credential_id: str, session_ids: Sequence[str]) -> tuple[Principal | None, list[_WatchedRow]]:
    """Reads a credential, as `_consumer` returns it, and its sessions in one statement."""
    credential, params = principal_query(tx, credential_id)
    rows = tx.rows(
        "SELECT s.session_id, s.connection_id, s.drain_requested_at,"
        " (SELECT MIN(due_at) FROM orbit_inquiry WHERE due_at IS NOT NULL),"
        " (SELECT MAX(event_id) FROM orbit_event), p.*"
        f" FROM orbit_worker_session s LEFT JOIN ({credential}) p ON TRUE"
        f" WHERE s.session_id IN ({placeholders(session_ids)})",
        [*params, *session_ids],
    )
    if not rows:  # The sessions were deleted, which says nothing about the credential.
        return _consumer(tx, tx.rows(credential, params)), []
    split = len(_WatchedRow._fields)
    principal_rows = [row[split:] for row in rows if row[split] is not None]
    return _consumer(tx, principal_rows), [_WatchedRow._make(row[:split]) for row in rows]


def _revive(one: Connected) -> None:
    unowned = WorkerSession.objects.filter(pk=one.claimant.session_id, connection_id=None)
    run_transaction(lambda tx: unowned.update(connection_id=one.connection_id, disconnected_at=None, seen_at=tx.now_us))


def _mark_seen(session_ids: Sequence[str], now_us: int) -> None:
    """Skips a locked row until the next check, so that it does not delay the check for all applications."""

    def run(tx: Tx) -> None:
        owned = WorkerSession.objects.filter(pk__in=session_ids, connection_id__isnull=False)
        free = list(owned.select_for_update(skip_locked=True).values_list("pk", flat=True))
        WorkerSession.objects.filter(pk__in=free).update(seen_at=now_us)

    run_transaction(run)


def _consumer(tx: Tx, principal_rows: Sequence[tuple[Any, ...]]) -> Principal | None:
    """Returns the credential's principal if it may still connect and consume."""
    try:
        principal = principal_of(tx, principal_rows)
    except Unauthenticated:
        return None
    return principal if principal.may(Action.WORKERS_CONNECT) and principal.may(Action.WORKERS_CONSUME) else None


def update_capacity(session_id: str, connection_id: str, *, capacity: int, draining: bool) -> None:
    """Stores the values that the worker has changed since its hello."""
    session = WorkerSession.objects.filter(pk=session_id, connection_id=connection_id)
    run_transaction(lambda tx: session.update(capacity=capacity, draining=draining))


def close_session(session_id: str, connection_id: str, *, unstarted: Sequence[AttemptRef] = ()) -> bool:
    """Marks the session as disconnected and releases its unstarted reservations.

    Returns False if another connection, on any node, now owns the session. That connection keeps the attempts listed in
    its `welcome`, and only later reservations are released. The transaction locks the session's row, so a resuming
    connection either receives a reservation and keeps it, or never receives it.
    """
    session = WorkerSession.objects.filter(pk=session_id)

    def run(tx: Tx) -> bool:
        closed = session.filter(connection_id=connection_id).update(connection_id=None, disconnected_at=tx.now_us)
        returning = unstarted
        if unstarted and not closed and (resumed := session.select_for_update().first()):
            # A node keeps claiming for a connection until it detects the takeover, which takes up to a second.
            first = ids.id_floor(from_datetime(resumed.connected_at))
            returning = [ref for ref in unstarted if ref.attempt_id >= first]
        if returning:
            ledger = Ledger(tx)
            release_in(ledger, returning, wait=True)
            ledger.flush()
            crash_points.point("release.before_commit")
        return closed == 1

    return run_transaction(run, on_unknown=lambda: run_transaction(run))


def prune() -> int:
    """Deletes a batch of sessions that disconnected long ago. Attempts keep their session ids.

    A session that has had no heartbeat for minutes counts as disconnected since its last heartbeat.
    """

    def run(tx: Tx) -> int:
        silent = WorkerSession.objects.filter(seen_at__lt=tx.now_us - DEAD_AFTER_SECONDS * US_PER_SECOND)
        silent.filter(connection_id__isnull=False).update(connection_id=None, disconnected_at=F("seen_at"))
        old = WorkerSession.objects.filter(disconnected_at__lt=tx.now_us - PRUNE_AFTER_SECONDS * US_PER_SECOND)
        batch = list(old.order_by("disconnected_at").values_list("pk", flat=True)[:PRUNE_BATCH])
        return WorkerSession.objects.filter(pk__in=batch, disconnected_at__isnull=False).delete()[0]

    return run_transaction(run)
