"""Sessions in the database: open, resume, watch, close, prune. What a worker sees: test_worker_sessions.py."""

from typing import Any

import pytest
from django.db import IntegrityError, transaction

from tasks_app import ids
from tasks_app.contract.worker_frames import DeclaredHandler
from tasks_app.databases.transactions import run_transaction
from tasks_app.domain.core.claims.claims import Offer
from tasks_app.errors import NotFound, PermissionDenied, Unauthenticated
from tasks_app.limits import SESSION_RESUME_SECONDS
from tests.support.domain.query_costs import statements
from tests.support.in_turn import in_turn
from tests.support.workers.sessions import change, open_session
from tests.tasks_app import factories
from tests.tasks_app.concurrency import connect_outside
from tests.tasks_app.factories import SECOND, Tenant, make_tenant
from workers_app import sessions
from workers_app.models import WorkerSession
from workers_app.sessions import Connected, OpenedSession


def reserved(tenant: Tenant) -> tuple[OpenedSession, Offer]:
    """A session that holds a reservation."""
    opened = open_session(tenant)
    factories.submit(tenant)
    return opened, factories.claim_one(tenant, session_id=opened.session_id)


def row(session_id: str) -> WorkerSession:
    return WorkerSession.objects.get(session_id=session_id)


# -- open


def test_session_keeps_what_the_worker_announced(tenant: Tenant) -> None:
    opened = open_session(tenant, worker_name="Wörker", sdk="sdk/1", resource_keys=False, capacity=7)
    kept = row(opened.session_id)
    assert (kept.worker_name, kept.sdk, kept.resource_keys, kept.capacity) == ("Wörker", "sdk/1", False, 7)
    assert (kept.node_id, kept.connection_id, kept.disconnected_at) == ("node", "c" * 32, None)
    assert (opened.resumed, opened.owned) == (False, ())


def test_handlers_that_nobody_submitted_to_yet_are_known_afterwards(tenant: Tenant) -> None:
    handlers = tuple(DeclaredHandler(f"h{number}", "1") for number in range(256))
    opened = open_session(tenant, handlers=handlers)
    assert sorted(opened.capabilities.values()) == sorted((one.handler, "1") for one in handlers)
    assert open_session(tenant, handlers=handlers).capabilities == opened.capabilities


def test_unknown_and_foreign_queues_are_not_found(tenant: Tenant) -> None:
    other = make_tenant()
    for queue_id in ("0" * 32, other.queue_id):
        with pytest.raises(NotFound):
            open_session(tenant, queues=(tenant.queue_id, queue_id))
    assert not WorkerSession.objects.filter(namespace_id=tenant.namespace_id).exists()


def test_credential_that_may_not_consume_is_refused(tenant: Tenant) -> None:
    run_transaction(lambda tx: tx.execute("UPDATE orbit_credential SET actions = 'workers:connect'"))
    with pytest.raises(PermissionDenied):
        open_session(tenant)


def test_credential_that_was_revoked_since_the_handshake_is_refused(tenant: Tenant) -> None:
    run_transaction(lambda tx: tx.execute("UPDATE orbit_credential SET revoked_at = %s", [tx.now_us]))
    with pytest.raises(Unauthenticated):
        open_session(tenant)


# -- resume


def test_session_is_resumed_for_60_s_after_its_connection_was_lost(tenant: Tenant) -> None:
    opened = open_session(tenant)
    sessions.close_session(opened.session_id, "c" * 32)
    again = open_session(tenant, session_id=opened.session_id, connection_id="d" * 32)
    assert (again.session_id, again.resumed) == (opened.session_id, True)
    assert row(opened.session_id).disconnected_at is None


def test_session_is_not_resumed_after_that(tenant: Tenant) -> None:
    opened = open_session(tenant)
    sessions.close_session(opened.session_id, "c" * 32)
    change(opened.session_id, disconnected_at=factories.now() - (SESSION_RESUME_SECONDS + 1) * SECOND)
    again = open_session(tenant, session_id=opened.session_id)
    assert not again.resumed
    assert again.session_id != opened.session_id


def test_session_that_holds_an_attempt_is_resumed_however_long_it_was_gone(tenant: Tenant) -> None:
    opened, offer = reserved(tenant)
    sessions.close_session(opened.session_id, "c" * 32)
    change(opened.session_id, disconnected_at=factories.now() - 3600 * SECOND)
    again = open_session(tenant, session_id=opened.session_id)
    assert again.resumed
    assert [held.attempt_id for held in again.owned] == [offer.task.attempt_id]


def test_held_attempts_of_queues_that_the_new_hello_does_not_name_are_reported_too(tenant: Tenant) -> None:
    opened, offer = reserved(tenant)
    again = open_session(tenant, session_id=opened.session_id, queues=(tenant.queue(),))
    assert [held.attempt_id for held in again.owned] == [offer.task.attempt_id]


def test_reservation_that_has_run_out_is_not_held(tenant: Tenant) -> None:
    opened, _ = reserved(tenant)
    run_transaction(lambda tx: tx.execute("UPDATE orbit_task SET lease_until = %s", [tx.now_us - 1]))
    assert open_session(tenant, session_id=opened.session_id).owned == ()


# -- watch and close


def connected(opened: OpenedSession, tenant: Tenant, *, connection_id: str = "c" * 32) -> Connected:
    return Connected(
        connection_id, tenant.credential_id, factories.order(tenant, session_id=opened.session_id).claimant
    )


def watch(*who: Connected, queues: tuple[str, ...] = (), mark_seen: bool = False) -> sessions.WatchReport:
    return sessions.watch(who, reserved_queues=queues, mark_seen=mark_seen)


def test_watch_finds_connections_that_no_longer_speak_for_their_session(tenant: Tenant) -> None:
    opened = open_session(tenant)
    open_session(tenant, session_id=opened.session_id, connection_id="d" * 32)
    assert watch(connected(opened, tenant)).taken_over == {"c" * 32}


@pytest.mark.parametrize(
    "statement",
    [
        "UPDATE orbit_credential SET revoked_at = 1",
        "UPDATE orbit_credential SET created_at = 1, expires_at = 2",
        "UPDATE orbit_credential SET actions = 'workers:connect'",
        "UPDATE orbit_credential SET actions = 'workers:consume'",
        "UPDATE orbit_credential SET all_queues = FALSE",
    ],
)
def test_watch_finds_credentials_that_were_revoked_expired_or_narrowed(tenant: Tenant, statement: str) -> None:
    opened = open_session(tenant)
    run_transaction(lambda tx: tx.execute(statement))
    assert watch(connected(opened, tenant)).unauthorised == {"c" * 32}


def test_watch_judges_each_connection_by_its_own_credential(tenant: Tenant, strict_tenant: Tenant) -> None:
    valid = connected(open_session(tenant), tenant)
    revoked = connected(open_session(strict_tenant, connection_id="d" * 32), strict_tenant, connection_id="d" * 32)
    revoke = "UPDATE orbit_credential SET revoked_at = 1 WHERE credential_id = %s"
    run_transaction(lambda tx: tx.execute(revoke, [strict_tenant.credential_id]))
    report = watch(valid, revoked)
    assert (report.unauthorised, report.taken_over) == ({"d" * 32}, set())


def test_watch_does_not_blame_the_credential_for_a_deleted_session(tenant: Tenant) -> None:
    one = connected(open_session(tenant), tenant)
    row(one.claimant.session_id).delete()
    report = watch(one)
    assert (report.unauthorised, report.taken_over) == (set(), {"c" * 32})


def test_watch_finds_paused_queues_among_those_held(tenant: Tenant) -> None:
    opened, _not_held = open_session(tenant), tenant.queue()
    run_transaction(lambda tx: tx.execute("UPDATE orbit_queue SET paused = TRUE"))
    assert watch(connected(opened, tenant), queues=(tenant.queue_id,)).paused_queues == {tenant.queue_id}


def test_watch_takes_one_read_while_nothing_happens(tenant: Tenant) -> None:
    one = connected(open_session(tenant), tenant)
    with statements() as sent:
        sessions.watch([one], reserved_queues=(), mark_seen=False, inquiries=True)
    assert len(sent) <= 1, sent


def test_watch_marks_sessions_as_seen_when_asked(tenant: Tenant) -> None:
    opened = open_session(tenant)
    change(opened.session_id, seen_at=1)
    watch(connected(opened, tenant))
    assert row(opened.session_id).seen_at.year == 1970
    watch(connected(opened, tenant), mark_seen=True)
    assert row(opened.session_id).seen_at.year > 2000


@pytest.mark.server_only("row locks: SQLite has one writer at a time")
def test_session_that_somebody_holds_does_not_hold_up_the_watch_over_others(tenant: Tenant) -> None:
    other = make_tenant()
    held, free = open_session(tenant), open_session(other)
    change(free.session_id, seen_at=1)
    with connect_outside() as outside:
        cursor = outside.cursor()
        cursor.execute("BEGIN")
        cursor.execute("SELECT 1 FROM orbit_worker_session WHERE session_id = %s FOR UPDATE", [held.session_id])
        watch(connected(held, tenant), connected(free, other), mark_seen=True)
    assert row(free.session_id).seen_at.year > 2000


def test_connection_taken_for_dead_during_an_outage_speaks_again(tenant: Tenant) -> None:
    opened = open_session(tenant)
    change(opened.session_id, seen_at=factories.now() - (sessions.DEAD_AFTER_SECONDS + 1) * SECOND)
    sessions.prune()
    assert row(opened.session_id).connection_id is None
    assert watch(connected(opened, tenant)).taken_over == frozenset()
    assert row(opened.session_id).connection_id == "c" * 32


def test_only_the_connection_that_speaks_for_a_session_closes_it(tenant: Tenant) -> None:
    opened = open_session(tenant)
    assert not sessions.close_session(opened.session_id, "d" * 32)
    assert sessions.close_session(opened.session_id, "c" * 32)
    assert not sessions.close_session(opened.session_id, "c" * 32)


def test_unstarted_reservations_go_back_when_their_connection_is_gone(tenant: Tenant) -> None:
    opened, offer = reserved(tenant)
    assert sessions.close_session(opened.session_id, "c" * 32, unstarted=[factories.held(offer)])
    assert factories.state(offer.task.task_id) == "READY"
    assert open_session(tenant, session_id=opened.session_id).owned == ()


def test_unstarted_reservations_stay_with_the_connection_that_took_the_session_over(tenant: Tenant) -> None:
    """A worker goes on on another node and closes its old connection before the old node has heard of it."""
    opened, offer = reserved(tenant)
    again = open_session(tenant, session_id=opened.session_id, connection_id="d" * 32)
    assert not sessions.close_session(opened.session_id, "c" * 32, unstarted=[factories.held(offer)])
    assert factories.state(offer.task.task_id) == "RESERVED"
    assert [held.attempt_id for held in again.owned] == [offer.task.attempt_id]


def test_what_was_reserved_for_the_old_connection_after_the_takeover_goes_back(tenant: Tenant) -> None:
    """Its node had not heard of the takeover yet; nobody would start it."""
    opened, known = reserved(tenant)
    open_session(tenant, session_id=opened.session_id, connection_id="d" * 32)
    factories.submit(tenant)
    late = factories.claim_one(tenant, session_id=opened.session_id)
    unstarted = [factories.held(known), factories.held(late)]
    assert not sessions.close_session(opened.session_id, "c" * 32, unstarted=unstarted)
    assert factories.state(known.task.task_id) == "RESERVED"
    assert factories.state(late.task.task_id) == "READY"


def test_announcement_of_another_connection_changes_nothing(tenant: Tenant) -> None:
    opened = open_session(tenant)
    sessions.update_capacity(opened.session_id, "d" * 32, capacity=0, draining=True)
    assert (row(opened.session_id).capacity, row(opened.session_id).draining) == (4, False)
    sessions.update_capacity(opened.session_id, "c" * 32, capacity=0, draining=True)
    assert (row(opened.session_id).capacity, row(opened.session_id).draining) == (0, True)


def test_prune_removes_sessions_that_were_gone_for_a_day_and_no_others(tenant: Tenant) -> None:
    old, recent, open_one = open_session(tenant), open_session(tenant), open_session(tenant)
    for opened in (old, recent):
        sessions.close_session(opened.session_id, "c" * 32)
    change(old.session_id, disconnected_at=factories.now() - (sessions.PRUNE_AFTER_SECONDS + 1) * SECOND)
    assert sessions.prune() == 1
    left = set(WorkerSession.objects.values_list("session_id", flat=True))
    assert {recent.session_id, open_one.session_id} <= left
    assert old.session_id not in left


# -- what the database refuses


@in_turn(
    "columns",
    [
        {"capacity": -1},
        {"capacity": 1001},
        {"normal_reserved_slots": -1},
        {"connection_id": None},
        {"disconnected_at": 1},
    ],
)
def test_row_that_must_not_exist_is_refused(tenant: Tenant, columns: dict[str, Any]) -> None:
    opened = open_session(tenant)
    with pytest.raises(IntegrityError), transaction.atomic():
        change(opened.session_id, **columns)


def test_ids_are_made_by_the_clock_of_the_database(tenant: Tenant) -> None:
    opened = open_session(tenant)
    assert ids.id_floor(opened.now_us - 5 * SECOND) < opened.session_id < ids.id_floor(opened.now_us + 5 * SECOND)
