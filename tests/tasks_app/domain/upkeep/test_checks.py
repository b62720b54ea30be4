"""What orbit_check finds: nothing in a sound database, every kind of fault in a broken one."""

import contextlib
import threading
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import pytest
from django.db import connection

from tasks_app.contract.rulings import Report
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.core.reconciliation import Decision
from tasks_app.domain.queries.event_feed import read_feed
from tasks_app.domain.upkeep import checks, row_checks
from tasks_app.domain.upkeep.checks import Finding
from tasks_app.domain.upkeep.rechecks import recheck_resource_keys
from tasks_app.models import Task
from tests.tasks_app import books, factories
from tests.tasks_app.concurrency import beside
from tests.tasks_app.factories import (
    SAFE_AT_ONCE,
    Tenant,
    finish,
    make_tenant,
    row,
    rows_of,
    run_one,
    set_columns,
    submit,
)

row_checks.register_checks()
pytestmark = pytest.mark.usefixtures("database")


@pytest.fixture(autouse=True)
def books_are_broken_on_purpose(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(books, "assert_balanced", lambda: None)


def everything() -> list[Finding]:
    return [finding for name in checks.names() for finding in checks.run_check(name)]


def sound_database() -> None:
    """A bit of everything that can happen to tasks."""
    tenant = make_tenant(resource_limit=2)
    strict = make_tenant(policy="STRICT")
    for _ in range(3):
        submit(tenant)
        submit(tenant, resource_key="k")
        submit(strict, priority=-4)
    submit(tenant, delay_ms=60_000, resource_key="k")
    finish(run_one(tenant))
    finish(run_one(strict), Report.FAILED)
    other = tenant.queue()
    submit(tenant, queue_id=other, retry=SAFE_AT_ONCE)
    finish(run_one(tenant, queue_ids=[other]), Report.FAILED)
    run_one(tenant, queue_ids=[other])
    submit(tenant, queue_id=other)
    factories.lose(run_one(tenant, queue_ids=[other]))
    stopped = submit(tenant, resource_key="k", queue_id=other)
    factories.cancel(tenant, stopped)
    factories.release(factories.claim_one(tenant))
    factories.claim(tenant, limit=2)
    read_feed(tenant.principal, after=0, limit=5)


@pytest.mark.smoke
def test_a_sound_database_has_no_findings_and_is_not_written_to() -> None:
    sound_database()
    before = factories.snapshot(), rows_of("orbit_event_head")
    assert everything() == []
    assert (factories.snapshot(), rows_of("orbit_event_head")) == before


def execute(sql: str, *params: Any, rows: int = 1) -> None:
    with connection.cursor() as cursor:
        cursor.execute(sql, params)
        assert cursor.rowcount == rows, f"the fault was not made: {sql}"


def faults(check: str) -> str:
    return "\n".join(finding.text for finding in checks.run_check(check) if not finding.is_note)


@pytest.mark.parametrize(
    ("check", "damage", "finding"),
    [
        ("counters", "UPDATE orbit_queue SET unfinished = 2", "unfinished is 2, but counting the tasks gives 1"),
        ("counters", "UPDATE orbit_queue SET running = 0", "running is 0, but counting the tasks gives 1"),
        ("counters", "UPDATE orbit_application SET unfinished = 2", "unfinished is 2, but counting the tasks gives 1"),
        ("counters", "UPDATE orbit_resource_key SET held = 0", "held is 0, but counting the tasks gives 1"),
        ("attempts", "DELETE FROM orbit_attempt", "was started 1 times, but its attempt numbers are []"),
        ("attempts", "UPDATE orbit_attempt SET fencing_token = 99", "its attempts have [99]"),
        (
            "leases",
            "UPDATE orbit_task SET lease_until = started_at + 7000000, resource_ref = NULL",
            "6000 ms after its attempt time-out",
        ),
        (
            "revisions",
            "DELETE FROM orbit_event WHERE type = 'ACCEPTED'",
            "1 events with 1 distinct revisions from 2 to 2",
        ),
        ("revisions", "UPDATE orbit_task SET revision = 5", "is at revision 5"),
        ("revisions", "UPDATE orbit_event SET revision = 3 WHERE type = 'STARTED'", "2 distinct revisions from 1 to 3"),
        ("receipts", "DELETE FROM orbit_task", "lacks its task"),
        (
            "receipts",
            "UPDATE orbit_idempotency_record SET queue_id = task_id",
            "lacks a task of its namespace and queue",
        ),
        ("receipts", "DELETE FROM orbit_audit_entry WHERE object_type = 'task'", "lacks the audit entry"),
        ("feed", "UPDATE orbit_event_head SET position = 0", "is at position 0, but an event has position 2"),
        ("feed", "DELETE FROM orbit_event_head", "has no head"),
    ],
)
def test_damage_to_the_rows_of_a_running_task_is_found(tenant: Tenant, check: str, damage: str, finding: str) -> None:
    submit(tenant, resource_key="k", expires_in_ms=60_000, attempt_timeout_ms=1000)
    run_one(tenant)
    read_feed(tenant.principal, after=0, limit=5)
    assert faults(check) == ""
    execute(damage)
    assert finding in faults(check)


@pytest.mark.postgresql_only("changes a constraint without copying the table")
def test_a_wrong_mark_of_a_recovery_is_found_where_a_large_table_lacks_its_constraint(tenant: Tenant) -> None:
    submit(tenant)
    run_one(tenant)
    (constraint,) = (one for one in Task._meta.constraints if one.name == "task_restored_at_within_fencing_token")
    with connection.schema_editor() as editor:
        editor.remove_constraint(Task, constraint)
    try:
        execute("UPDATE orbit_task SET restored_at = 99")
        assert "has the lower fencing token 1" in faults("attempts")
    finally:
        execute("UPDATE orbit_task SET restored_at = NULL")
        with connection.schema_editor() as editor:
            editor.add_constraint(Task, constraint)


def key_is_held_by_more_than_the_limit(tenant: Tenant) -> None:
    queue_id = tenant.queue()
    submit(tenant, resource_key="k", queue_id=queue_id)
    held = factories.claim_one(tenant, queue_ids=[queue_id]).task
    submit(tenant, resource_key="k", queue_id=queue_id)
    (second,) = rows_of("orbit_task", "queue_id = %s AND state = 'READY'", [queue_id])
    execute(
        "UPDATE orbit_task SET state = 'RESERVED', lane = 0, attempt_id = %s, session_id = %s, lease_until = %s,"
        " fencing_token = 1 WHERE task_id = %s",
        "e" * 32, held.session_id, held.lease_until, second.task_id,
    )  # fmt: skip


def an_attempt_lives_on_after_its_task_ended(tenant: Tenant) -> None:
    finish(run_one(tenant))
    execute("UPDATE orbit_attempt SET state = 'RUNNING', finished_at = NULL")


def a_second_attempt_lives(tenant: Tenant) -> None:
    offer = run_one(tenant)
    execute(
        "INSERT INTO orbit_attempt (attempt_id, task_id, number, fencing_token, session_id, worker_name, node_id,"
        " state, started_at) SELECT %s, task_id, 2, fencing_token, session_id, worker_name, node_id, state, started_at"
        " FROM orbit_attempt WHERE task_id = %s",
        "e" * 32, offer.task.task_id,
    )  # fmt: skip


def a_task_stands_in_a_foreign_queue(tenant: Tenant) -> None:
    set_columns(submit(tenant), queue_id=make_tenant().queue_id)


def a_task_has_a_foreign_handler(tenant: Tenant) -> None:
    other = make_tenant()
    set_columns(submit(tenant), handler_ref=row(submit(other)).handler_ref)


def a_replay_names_another_source(tenant: Tenant) -> None:
    first, second, third = (submit(tenant) for _ in range(3))
    for task_id in (first, second):
        factories.cancel(tenant, task_id)
    set_columns(third, replayed_from=second)
    set_columns(first, replayed_as=third)


def a_revision_has_no_event(tenant: Tenant) -> None:
    finish(run_one(tenant))
    execute("DELETE FROM orbit_event WHERE type = 'STARTED'")


def a_revision_has_two_events(tenant: Tenant) -> None:
    task_id = submit(tenant)
    execute(
        "INSERT INTO orbit_event (event_id, namespace_id, task_id, queue_id, type, revision, state, created_at)"
        " SELECT %s, namespace_id, task_id, queue_id, type, revision, state, created_at FROM orbit_event"
        " WHERE task_id = %s",
        "e" * 32, task_id,
    )  # fmt: skip


def a_waiter_is_forgotten(tenant: Tenant) -> None:
    submit(tenant, resource_key="k")
    execute("UPDATE orbit_task SET lane = 2 WHERE resource_ref IS NOT NULL")


def the_wrong_waiter_is_open(tenant: Tenant) -> None:
    first, second = submit(tenant, resource_key="k"), submit(tenant, resource_key="k")
    assert (row(first).lane, row(second).lane) == (1, 2)
    set_columns(first, lane=2)
    set_columns(second, lane=1)


@pytest.mark.parametrize(
    ("check", "break_it", "finding"),
    [
        ("counters", key_is_held_by_more_than_the_limit, "held by 2 tasks, the limit is 1"),
        ("attempts", an_attempt_lives_on_after_its_task_ended, "its live attempts are"),
        ("attempts", a_second_attempt_lives, "its live attempts are"),
        ("ownership", a_task_stands_in_a_foreign_queue, "does not match its namespace in: queue, queue's application"),
        ("ownership", a_task_has_a_foreign_handler, "does not match its namespace in: handler"),
        ("ownership", a_replay_names_another_source, "was replayed as"),
        ("revisions", a_revision_has_no_event, "2 distinct revisions from 1 to 3"),
        ("revisions", a_revision_has_two_events, "2 events with 1 distinct revisions"),
        ("lanes", a_waiter_is_forgotten, "1 permits are free and 1 tasks wait, but only 0 can be claimed"),
        ("lanes", the_wrong_waiter_is_open, "is held although it comes before"),
    ],
)
def test_every_kind_of_fault_is_found_by_its_check(
    tenant: Tenant, check: str, break_it: Callable[[Tenant], None], finding: str
) -> None:
    submit(tenant)
    break_it(tenant)
    assert finding in faults(check)


def test_tables_are_walked_to_their_ends_and_a_fault_names_its_row(
    tenant: Tenant, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(checks, "CHUNK", 3)
    _sound, *made = [submit(tenant) for _ in range(8)]
    for task_id in made:
        set_columns(task_id, revision=9)
        execute("DELETE FROM orbit_audit_entry WHERE object_id = %s", task_id)
    assert sorted(f"task {task_id}" for task_id in made) == sorted(f.object_id for f in checks.run_check("revisions"))
    assert len(list(checks.run_check("receipts"))) == 7


def test_keys_are_walked_to_their_end(tenant: Tenant, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(checks, "KEYS_PER_CHUNK", 2)
    for number in range(5):
        submit(tenant, resource_key=f"k{number}")
    execute("UPDATE orbit_resource_key SET held = 1", rows=5)
    execute("UPDATE orbit_task SET lane = 2 WHERE lane = 1", rows=5)
    assert len(list(checks.run_check("counters"))) == 5
    execute("UPDATE orbit_resource_key SET held = 0", rows=5)
    assert len(list(checks.run_check("lanes"))) == 5


# -- what is no fault


def test_a_receipt_may_outlive_its_task(tenant: Tenant, settings: Any) -> None:
    submit(tenant)
    execute("DELETE FROM orbit_task")
    age = settings.ORBIT.retain_tasks_days * 86_400_000_000 + 1
    execute("UPDATE orbit_idempotency_record SET created_at = created_at - %s", age)
    assert list(checks.run_check("receipts")) == []


def test_events_that_retention_took_leave_no_gap(tenant: Tenant, settings: Any) -> None:
    """Of a task that is older than the events' period some are gone; that is not looked at."""
    task_id = submit(tenant)
    age = settings.ORBIT.retain_events_days * 86_400_000_000 + 1
    set_columns(task_id, created_at=factories.now() - age, available_at=factories.now() - age)
    execute("DELETE FROM orbit_event WHERE task_id = %s", task_id)
    assert list(checks.run_check("revisions")) == []


def test_progress_and_yields_have_events_without_a_revision(tenant: Tenant) -> None:
    submit(tenant)
    factories.renew(run_one(tenant), percent=5)
    assert list(checks.run_check("revisions")) == []


def test_a_forgotten_waiter_that_maintenance_will_check_is_no_fault(tenant: Tenant) -> None:
    submit(tenant)
    a_waiter_is_forgotten(tenant)
    execute("UPDATE orbit_resource_key SET recheck_at = 1")
    assert list(checks.run_check("lanes")) == []


def test_a_waiter_that_is_open_without_a_permit_is_a_note(tenant: Tenant) -> None:
    """Its claim finds out at the key's row; a killed transaction may leave one behind."""
    submit(tenant, resource_key="k"), submit(tenant, resource_key="k")
    execute("UPDATE orbit_task SET lane = 1 WHERE lane = 2")
    (finding,) = checks.run_check("lanes")
    assert finding.is_note and "2 tasks are claimable, but only 1 permits are free" in finding.text


def test_unknown_keeps_its_key_and_counts_as_unfinished(tenant: Tenant) -> None:
    task_id = submit(tenant, resource_key="k")
    factories.lose(run_one(tenant))
    assert row(task_id).state == "UNKNOWN"
    assert everything() == []
    factories.reconcile(tenant, task_id, Decision.SUCCEEDED)
    assert everything() == []


# -- repair


def test_repair_sets_counters_to_what_the_tasks_say(tenant: Tenant) -> None:
    submit(tenant, resource_key="k"), submit(tenant)
    factories.claim_one(tenant)
    for table in ("orbit_queue", "orbit_application"):
        execute(f"UPDATE {table} SET unfinished = 7, running = 5")
    execute("UPDATE orbit_resource_key SET held = 0")
    found = list(checks.run_check("counters"))
    assert len(found) == 3

    for finding in found:
        assert checks.repair(finding.drift, actor=SYSTEM)

    assert list(checks.run_check("counters")) == []
    assert (factories.queue_row(tenant.queue_id).unfinished, factories.queue_row(tenant.queue_id).running) == (2, 1)
    assert (factories.application_row(tenant).unfinished, factories.application_row(tenant).running) == (2, 1)
    assert factories.key_row(tenant).held == 1
    assert len(rows_of("orbit_audit_entry", "action = 'counter.repair'")) == 3


def test_repair_of_a_key_has_its_waiters_looked_at_again(tenant: Tenant) -> None:
    submit(tenant, resource_key="k")
    execute("UPDATE orbit_resource_key SET held = 1")
    execute("UPDATE orbit_task SET lane = 2 WHERE lane = 1")
    (finding,) = checks.run_check("counters")
    checks.repair(finding.drift, actor=SYSTEM)
    recheck_resource_keys()
    factories.sweep()
    assert factories.claim_one(tenant).resource_key == "k"


def test_repair_of_what_agrees_by_now_changes_nothing(tenant: Tenant) -> None:
    submit(tenant)
    execute("UPDATE orbit_queue SET unfinished = 2")
    (finding,) = checks.run_check("counters")
    execute("UPDATE orbit_queue SET unfinished = unfinished - 1 WHERE queue_id = %s", tenant.queue_id)
    assert not checks.repair(finding.drift, actor=SYSTEM)
    assert rows_of("orbit_audit_entry", "action = 'counter.repair'") == []


@contextlib.contextmanager
def traffic(*steps: Callable[[], object]) -> Iterator[None]:
    """Each of these again and again in a thread of its own, while the block runs. None may fail."""
    stop = threading.Event()

    def go_on(step: Callable[[], object]) -> None:
        while not stop.is_set():
            step()

    actors = [beside(partial(go_on, step)) for step in steps]
    try:
        yield
    finally:
        stop.set()
        for actor in actors:
            actor.result()


@pytest.mark.slow
def test_repair_while_tasks_come_and_go_leaves_exact_counters(tenant: Tenant) -> None:
    """The counters' row is locked while the tasks are counted: what commits meanwhile is counted by itself."""

    def step() -> None:
        submit(tenant)
        factories.release(*factories.claim(tenant, limit=1).offers)

    with traffic(step, step):
        for _ in range(10):
            execute("UPDATE orbit_queue SET unfinished = unfinished + 3 WHERE queue_id = %s", tenant.queue_id)
            repaired = False
            while not repaired:
                for finding in checks.run_check("counters"):
                    repaired |= checks.repair(finding.drift, actor=SYSTEM)
    assert list(checks.run_check("counters")) == []


@pytest.mark.slow
def test_a_busy_database_gives_no_false_alarm() -> None:
    tenant = make_tenant(resource_limit=2)

    def step(number: int) -> None:
        submit(tenant, resource_key=f"k{number}", retry=SAFE_AT_ONCE)
        for offer in factories.claim(tenant, limit=2).offers:
            if factories.start(tenant, offer).answer.name == "STARTED":
                finish(offer, Report.FAILED if number else Report.SUCCEEDED)

    with traffic(*(partial(step, number) for number in range(3))):
        looks = [everything() for _ in range(8)]
    assert [finding for found in looks for finding in found if not finding.is_note] == []
