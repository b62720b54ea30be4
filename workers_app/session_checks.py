"""Checks a server's sessions against the database, to learn of changes such as a revoked credential."""

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from tasks_app.databases.dialect import placeholders
from tasks_app.databases.transactions import Tx, reading, run_transaction
from tasks_app.domain.inquiries.asking import due_subjects
from tasks_app.domain.tenants.credentials import Principal, principal_of, principal_query
from tasks_app.errors import Unauthenticated
from tasks_app.models import Queue
from tasks_app.rules.attempt_items import Claimant
from tasks_app.rules.inquiries import Subject
from tasks_app.states import Action
from workers_app.models import WorkerSession

SEEN_EVERY_SECONDS = 5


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
    """`mark_seen` also writes the sessions' heartbeats."""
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
    """Reads a credential's principal, or None if workers may no longer use it, and its sessions."""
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
