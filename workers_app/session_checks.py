"""Checks the sessions of a server's connections against the database. `hub.py` does so every second, in a thread.

This is how a server learns what other processes have changed: a worker has resumed its session elsewhere, a credential
was revoked, an operator has requested a drain or paused a queue, or an inquiry is due. The hub acts on the report. The
check also writes the sessions' heartbeats.
"""

from collections import defaultdict
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from tasks_app.databases.dialect import placeholders
from tasks_app.databases.transactions import Tx, reading, run_transaction
from tasks_app.domain.tasks.unknown.inquiries.asking import due_subjects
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
