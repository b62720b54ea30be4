"""Drains worker sessions and counts their lost leases, for the admin site and the API."""

import json
from collections.abc import Collection
from enum import Enum

from tasks_app.databases import dialect
from tasks_app.databases.transactions import Tx, reading, run_idempotent_transaction
from tasks_app.domain import audit
from tasks_app.domain.audit import Actor
from tasks_app.domain.operators.rights import Operator, clean_reason, require_own_namespace
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.errors import NotFound, RevisionConflict, first_or_not_found
from tasks_app.instants import to_datetime
from tasks_app.states import AttemptState
from workers_app.connected_workers import sessions_at
from workers_app.models import WorkerSession

ABSENT = "no such worker session"
ATTEMPTS_SCANNED_MAX = 10_000


class Right(Enum):
    DRAIN = "workers_app.drain_workersession"


def drain_session(
    operator: Operator, namespace_id: str, session_id: str, *, connection_id: str | None, reason: str
) -> bool:
    """Requests a drain of the connection that the operator saw, and returns False if one was already requested."""
    operator.require(Right.DRAIN)
    reason = clean_reason(reason)
    require_own_namespace(operator, namespace_id, ABSENT)

    def run(tx: Tx) -> bool:
        session = WorkerSession.objects.select_for_update().filter(pk=session_id, namespace_id=namespace_id).first()
        if session is None:
            raise NotFound(ABSENT)
        if session.connection_id is None or session.connection_id != connection_id:
            raise RevisionConflict("the worker has disconnected or reconnected since the session was read")
        return _request_drain(tx, session, operator.actor, reason)

    return run_idempotent_transaction(run)


def drain_for(principal: Principal, session_id: str, *, actor: Actor, reason: str | None) -> WorkerSession:
    """Requests a drain for a client of the API."""

    def run(tx: Tx) -> WorkerSession:
        connected = sessions_at(tx.now_us).filter(pk=session_id, namespace_id=principal.namespace_id)
        session = first_or_not_found(connected.select_for_update(), "no such worker is connected")
        for queue_id in json.loads(session.queue_ids):
            principal.require_queue(queue_id)
        _request_drain(tx, session, actor, reason)
        return session

    return run_idempotent_transaction(run)


def _request_drain(tx: Tx, session: WorkerSession, actor: Actor, reason: str | None) -> bool:
    if session.drain_requested_at is not None:
        return False
    session.drain_requested_at = to_datetime(tx.now_us)
    session.save(update_fields=["drain_requested_at"])
    data = {"worker_name": session.worker_name, "node_id": session.node_id}
    audit.write(
        tx, actor, "worker.drain", "worker_session", session.pk,
        namespace_id=session.namespace_id, reason=reason, data=data,
    )  # fmt: skip
    return True


def lost_leases(session_ids: Collection[str]) -> dict[str, int]:
    """Counts each session's recent lost leases. An index of attempts by session would slow down every start, so only
    the newest attempts are searched.
    """
    if not session_ids:
        return {}
    sorted_ids = sorted(session_ids)
    with reading() as tx:
        rows = tx.rows(
            "SELECT session_id, COUNT(*) FROM (SELECT session_id, state FROM orbit_attempt"  # noqa: S608
            f" ORDER BY attempt_id DESC LIMIT {ATTEMPTS_SCANNED_MAX}) newest"
            f" WHERE state = %s AND session_id IN ({dialect.placeholders(sorted_ids)}) GROUP BY session_id",
            [AttemptState.LOST.value, *sorted_ids],
        )
    return {session_id: int(count) for session_id, count in rows}
